"""Runs programs as etcdctl does, in kvctl's own process group. Used by ``watch`` and ``lock --keep-running``."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    from recipes.ctl.core.transport import Client


class Program:
    """A running program.

    It shares kvctl's output streams. Streams without a file descriptor receive the output after the program exits.

    Args:
        arguments: The program and its arguments.
        environ: The program's environment.
        stdout: kvctl's standard output.
        stderr: kvctl's standard error.

    Raises:
        OSError: The program cannot be started.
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
        """Send SIGTERM, at most once: many programs abort their work on a second one."""
        if not self.terminated:
            self.terminated = True
            self._process.terminate()

    def wait(self, client: Client | None = None) -> int:
        """Wait for the exit status (negative for a signal), servicing ``client``'s connection in the meantime."""
        captured = self._process.communicate() if client is None else self._wait_polling(client)
        for stream, text in zip(self._streams, captured, strict=True):
            if text:
                stream.write(text)
                stream.flush()
        return self._process.returncode

    def _wait_polling(self, client: Client) -> tuple[bytes, bytes]:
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
    """Return a stream's file descriptor, or None if it has none."""
    try:
        return stream.fileno()
    except (OSError, AttributeError):
        return None
