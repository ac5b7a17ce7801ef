"""Detects the one application that cannot be kept from waiting for the server: process 1 of a container.

The kernel makes that process the parent of every orphan. If it is a user and waits until it has no children, it waits
for a server that is waiting for it.
"""

from __future__ import annotations

import os
from pathlib import Path

from kvserver.system.file_lock import is_at

_INIT = Path("/proc/1")


def is_awaited_by_init(users_lock: str) -> bool:
    """Return whether process 1 is a user, is blocked in ``wait()``, and has no other child than this process."""
    if os.getppid() != 1:
        return False
    try:
        if (_INIT / "wchan").read_text() != "do_wait":
            return False
        is_user = any(is_at(descriptor.stat(), users_lock) for descriptor in (_INIT / "fd").iterdir())
        return is_user and _children_of_init() == [os.getpid()]
    except OSError:
        # This is not Linux, PID 1 belongs to another user, or a process has just exited. The next poll checks again.
        return False


def _children_of_init() -> list[int]:
    children = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        _, parent, *_ = Path("/proc", name, "stat").read_bytes().rpartition(b")")[2].split()
        if parent == b"1":
            children.append(int(name))
    return children
