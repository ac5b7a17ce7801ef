"""Size-limited reads of user-supplied files and standard input. ``/dev/zero`` or an endless pipe is an error."""

from __future__ import annotations

import errno
from pathlib import PurePath
from typing import BinaryIO

from kvserver.limits import INPUT_FILE_BYTES_MAX, INPUT_LINE_BYTES_MAX

STDIN = "standard input"


class InputTooLargeError(OSError):
    """An input exceeds its limit. An ``OSError``, so it is reported like any other unreadable file."""

    def __init__(self, name: str, bytes_max: int) -> None:
        super().__init__(errno.EFBIG, f"larger than the limit of {bytes_max:,} bytes", name)

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


def read_stream(stream: BinaryIO, bytes_max: int = INPUT_FILE_BYTES_MAX, name: str = STDIN) -> bytes:
    """Return the rest of a stream, or raise :class:`InputTooLargeError` as soon as it exceeds the limit."""
    return _checked(stream.read(bytes_max + 1), bytes_max, name)


def read_line(stream: BinaryIO, bytes_max: int = INPUT_LINE_BYTES_MAX) -> bytes:
    """Return a line of standard input with its line break, or raise :class:`InputTooLargeError`."""
    return _checked(stream.readline(bytes_max + 1), bytes_max, f"a line of {STDIN}")


def read_file(path: str | PurePath, bytes_max: int = INPUT_FILE_BYTES_MAX) -> bytes:
    """Return a file's content, or raise an ``OSError`` such as :class:`InputTooLargeError`."""
    with open(path, "rb") as file:
        return read_stream(file, bytes_max, str(path))


def _checked(data: bytes, bytes_max: int, name: str) -> bytes:
    if len(data) > bytes_max:
        raise InputTooLargeError(name, bytes_max)
    return data
