"""A small real volume: a tmpfs in a private mount namespace, which needs no root and leaves no mount behind."""

from __future__ import annotations

import errno
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

_MOUNT_AND_WAIT = 'mount -t tmpfs -o "size=$1" tmpfs "$2" && echo mounted && exec cat'


@contextmanager
def small_disk(size_bytes: int) -> Iterator[Path]:
    """Yield the root of an empty volume, as other processes reach it. Skips the test where that is not permitted."""
    if shutil.which("unshare") is None:
        pytest.skip("unshare is not installed")
    with TemporaryDirectory() as mount_point:
        command = ["unshare", "-rm", "sh", "-c", _MOUNT_AND_WAIT, "sh", str(size_bytes), mount_point]
        # The namespace lasts until its only process sees the end of its input.
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as holder:
            assert holder.stdout is not None
            output = holder.stdout.readline().decode().strip()
            if output != "mounted":
                pytest.skip(f"cannot mount a tmpfs in a private namespace: {output}")
            yield Path(f"/proc/{holder.pid}/root{mount_point}")


def fill_disk(path: Path) -> None:
    """Append to a file until its volume is full, as another program would."""
    with path.open("ab", buffering=0) as file:
        try:
            while True:
                file.write(bytes(1 << 20))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
