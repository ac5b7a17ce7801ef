"""Small volumes in a private mount namespace, and a foreign program's file that fills one."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

UNSHARE = ("unshare", "--map-root-user", "--mount")
_INSIDE = "RECOVERY_SOAK_NAMESPACE"


def can_mount() -> bool:
    """Return whether this user may create a mount namespace."""
    if shutil.which(UNSHARE[0]) is None:
        return False
    return subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0


def enter_mount_namespace() -> None:
    """Run this program again in a new mount namespace, unless it is there already. Its mounts end with it."""
    if _INSIDE in os.environ:
        return
    if not can_mount():
        sys.exit("the disk phases need 'unshare --map-root-user --mount'; choose the others with --phases")
    os.execvpe(UNSHARE[0], [*UNSHARE, sys.executable, *sys.orig_argv[1:]], {**os.environ, _INSIDE: "1"})


@contextmanager
def volume(path: Path, size: int) -> Iterator[None]:
    """Mount a tmpfs of ``size`` bytes."""
    assert _INSIDE in os.environ, "a mount outside the namespace could outlive the soak"
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(path)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


def take_free_space(path: Path) -> None:
    """Append to a file until its volume has no space left."""
    with path.open("ab", buffering=0) as file:
        try:
            while True:
                file.write(bytes(1 << 20))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
