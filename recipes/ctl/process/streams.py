"""A program's standard streams: kvctl's own where possible, else bytes as input and output through a pipe."""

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
"""How long a pipe is waited for after the program's end: a daemon that it started may keep the pipe open."""


def input_from(data: bytes, opened: ExitStack) -> int:
    """Return a descriptor from which the bytes are read; ``opened`` closes it.

    It is a file without a name: from a pipe, a program would read half an item as a whole one if kvctl died.
    """
    return opened.enter_context(anonymous_file(data)).fileno()


class OutputRelay:
    """Passes a program's output on, and keeps its last bytes.

    Each pipe has a thread, so a slow reader of kvctl's output holds up the program and not kvctl's renewals.

    Attributes:
        tail: The end of all output, ``tail_bytes`` at most.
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
            while data := os.read(source, READ_BYTES):
                self._writing.add(source)
                if self._tail_bytes:
                    with self._lock:
                        self.tail = (self.tail + data)[-self._tail_bytes :]
                if stream is not None:
                    write_unbuffered(stream, data)
                self._writing.discard(source)
        except OSError:  # nobody takes the output; the program learns that from its closed pipe
            self._writing.discard(source)
        finally:
            os.close(source)
            with suppress(RuntimeError):  # the loop is closed, so nobody waits
                done.get_loop().call_soon_threadsafe(done.set_result, None)

    async def drained(self) -> None:
        """Wait until the output of a program that has ended is passed on."""
        while self._copies:
            _, pending = await asyncio.wait(self._copies, timeout=LATE_OUTPUT_SECONDS)
            if not pending or not self._writing:
                return
