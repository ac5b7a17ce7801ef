"""Programs run as etcdctl runs them, in kvctl's own process group: for ``watch`` and ``lock --keep-running``."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    from recipes.ctl.core.transport import Client


class Program:
    """A program that runs.

    Its output goes where ours goes. Streams without a file descriptor get it when the program has ended.

    Args:
        arguments: The program and its arguments.
        environ: Its environment.
        stdout: Our standard output.
        stderr: Our standard error.

    Raises:
        OSError: it cannot be started.
    """

    def __init__(self, arguments: list[str], environ: Mapping[str, str], stdout: BinaryIO, stderr: BinaryIO) -> None:
        self.terminated = False
        self._streams = (stdout, stderr)
        out, err = descriptor_of(stdout), descriptor_of(stderr)
        self._process = subprocess.Popen(
            arguments,
            env=environ,
            stdout=subprocess.PIPE if out is None else out,
            stderr=subprocess.PIPE if err is None else err,
        )

    def terminate(self) -> None:
        """Send it SIGTERM, once: many programs take a second one as the order to drop their work."""
        if not self.terminated:
            self.terminated = True
            self._process.terminate()

    def wait(self, client: Client | None = None) -> int:
        """Return its exit status, negative for a signal, and keep ``client`` going until then."""
        captured = self._process.communicate() if client is None else self._wait_beside(client)
        for stream, text in zip(self._streams, captured, strict=True):
            if text:
                stream.write(text)
                stream.flush()
        return self._process.returncode

    def _wait_beside(self, client: Client) -> tuple[bytes, bytes]:
        captured: list[tuple[bytes, bytes]] = []
        wake = client.waker()

        def wait() -> None:
            captured.append(self._process.communicate())
            wake()

        waiter = threading.Thread(target=wait, daemon=True)
        waiter.start()
        client.wait(lambda: bool(captured))
        waiter.join()
        return captured[0]


def descriptor_of(stream: BinaryIO) -> int | None:
    """Return the file descriptor of a stream, None if it has none."""
    try:
        return stream.fileno()
    except (OSError, AttributeError):
        return None
