"""Lets a worker see that a sibling on the same machine has been killed, long before the sibling's lease expires."""

from __future__ import annotations

import os
import socket
from pathlib import Path


def own_identity() -> str:
    """Return ``<pid>@<scope>``. Processes with the same scope see the same pids."""
    return f"{os.getpid()}@{_scope()}"


def has_exited(identity: str) -> bool:
    """Return whether a process has certainly exited. False for another machine or container, or an empty identity."""
    pid, _, scope = identity.partition("@")
    return scope == _scope() and pid_has_exited(pid)


def pid_has_exited(pid: str) -> bool:
    """Like :func:`has_exited`, for the ID of a process in this one's scope."""
    # Assume that the process is alive on Windows. The probe below sends signal 0, which means Ctrl-C there.
    if os.name != "posix" or not pid.isdecimal():
        return False
    try:
        os.kill(int(pid), 0)
    except (OSError, OverflowError) as error:
        return isinstance(error, ProcessLookupError)
    return False


def _scope() -> str:
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.readlink('/proc/self/ns/pid')}"
    except OSError:
        # Fall back to the host name, because these /proc files exist only on Linux.
        return socket.gethostname()
