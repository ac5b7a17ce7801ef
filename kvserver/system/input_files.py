"""Size-checked input as a file, for consumers that open files themselves: OpenSSL and child processes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO

from kvserver.system.bounded_input import read_file


@contextmanager
def bounded_path(path: str) -> Iterator[str]:
    """Check a file's size and yield a path with the same content, for OpenSSL to open."""
    data = read_file(path)
    if os.path.isfile(path):
        yield path
        return
    # The path is not a regular file. A pipe can be read only once, so provide a copy of its data.
    with anonymous_file(data) as copy:
        yield f"/dev/fd/{copy.fileno()}"


@contextmanager
def anonymous_file(data: bytes) -> Iterator[BinaryIO]:
    """Yield an anonymous file that holds the data, in memory if the platform supports it."""
    file: BinaryIO
    if hasattr(os, "memfd_create"):
        file = open(os.memfd_create("input"), "w+b")  # noqa: SIM115
    else:
        import tempfile

        file = tempfile.TemporaryFile()  # noqa: SIM115
    with file:
        file.write(data)
        file.flush()
        file.seek(0)
        yield file


def file_stamp(path: str) -> tuple[int, int, int] | None:
    """Return a file's inode, mtime and size for change detection, or None if it is missing."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size
