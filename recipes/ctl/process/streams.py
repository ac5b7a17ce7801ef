"""A program's standard streams: inherited from kvctl where possible, otherwise given input and piped output."""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import ExitStack, suppress
from typing import BinaryIO

from kvserver.system.input_files import anonymous_file
from recipes.ctl.core.log import write_unbuffered
from recipes.ctl.core.programs import descriptor_of

READ_BYTES = 65536

LATE_OUTPUT_SECONDS = 1.0
"""How long to wait for a pipe to close after the program exits. A daemon that it started may keep the pipe open."""


def input_from(data: bytes, opened: ExitStack) -> int:
    """Return a descriptor that reads ``data``. ``opened`` closes it.

    Uses an anonymous file: with a pipe, a program would mistake a partial item for a complete one if kvctl died.
    """
    return opened.enter_context(anonymous_file(data)).fileno()


class OutputRelay:
    """Forwards a program's output and keeps its last bytes.

    Each pipe has a thread, so a slow reader of kvctl's output blocks the program but not kvctl's lease renewals.

    Attributes:
        tail: The last ``tail_bytes`` of the combined output.
    """

    def __init__(self, tail_bytes: int) -> None:
        self.tail = b""
        self._tail_bytes = tail_bytes
        self._lock = threading.Lock()
        self._copies: list[asyncio.Future[None]] = []
        self._writing: set[int] = set()

    def output_to(self, stream: BinaryIO | None, opened: ExitStack) -> int:
        """Return a descriptor whose output goes to a stream, or only into the tail; ``opened`` closes a new one."""
        if stream is not None:
            stream.flush()
            if not self._tail_bytes and (descriptor := descriptor_of(stream)) is not None:
                return descriptor
        source, sink = os.pipe()
        opened.callback(os.close, sink)
        done = asyncio.get_running_loop().create_future()
        threading.Thread(target=self._copy, args=(source, stream, done), name="kvctl-output", daemon=True).start()
        self._copies.append(done)
        return sink

    def _copy(self, source: int, stream: BinaryIO | None, done: asyncio.Future[None]) -> None:
        try:
            while True:
                data = os.read(source, READ_BYTES)
                if not data:
                    break
                self._writing.add(source)
                if self._tail_bytes:
                    with self._lock:
                        self.tail = (self.tail + data)[-self._tail_bytes :]
                if stream is not None:
                    write_unbuffered(stream, data)
                self._writing.discard(source)
        except OSError:
            # The reader of the output is gone. Closing `source` below makes the program see a broken pipe.
            self._writing.discard(source)
        finally:
            os.close(source)
            # If the loop is closed, nothing is waiting for the result.
            with suppress(RuntimeError):
                done.get_loop().call_soon_threadsafe(done.set_result, None)

    async def drained(self) -> None:
        """Wait until the output of an exited program has been forwarded."""
        while self._copies:
            _, pending = await asyncio.wait(self._copies, timeout=LATE_OUTPUT_SECONDS)
            if not pending or not self._writing:
                return
