"""Simulates on Linux the documented differences of macOS that matter to the server and to lease clocks.

``python macos.py -m MODULE ARGUMENTS`` runs a module in the simulation. ``TESTS_MACOS=1 pytest tests/embedded`` does so
for every server that the tests' own process starts. It is no substitute for a run on a Mac.
"""

from __future__ import annotations

import errno
import os
import runpy
import sys
import time
from pathlib import Path

SLEPT_VARIABLE = "TESTS_MACOS_SLEPT"
"""Names a file. The machine has slept for ``SLEEP_SECONDS`` once it exists."""

SLEEP_SECONDS = 14 * 3600
OPEN_MAX = 10240
F_FULLFSYNC = 51


def interpreter(folder: Path) -> str:
    """Write a program that stands in for Python, and return its path."""
    path = folder / "python-on-macos"
    path.write_text(f"#!{sys.executable} -SP\nimport runpy\nrunpy.run_path({__file__!r}, run_name='__main__')\n")
    path.chmod(0o700)
    return str(path)


def _simulate_clocks() -> None:
    """There is no CLOCK_BOOTTIME. CLOCK_MONOTONIC_RAW counts sleep, and ``time.monotonic`` does not."""
    wall_clock = time.time
    read_clock = time.clock_gettime
    mark = os.environ.get(SLEPT_VARIABLE, "")

    def slept() -> float:
        return SLEEP_SECONDS if os.path.exists(mark) else 0

    del time.CLOCK_BOOTTIME
    time.time = lambda: wall_clock() + slept()
    time.clock_gettime = lambda clock: read_clock(clock) + (slept() if clock == time.CLOCK_MONOTONIC_RAW else 0)


def _simulate_descriptors() -> None:
    """There is no /proc. The limits are infinite, but a soft one above OPEN_MAX cannot be set."""
    import resource

    listdir = os.listdir
    sysconf = os.sysconf
    getrlimit = resource.getrlimit
    setrlimit = resource.setrlimit
    _, real_hard = getrlimit(resource.RLIMIT_NOFILE)
    setrlimit(resource.RLIMIT_NOFILE, (256, real_hard))

    def get_limit(kind: int) -> tuple[int, int]:
        soft, hard = getrlimit(kind)
        return soft, resource.RLIM_INFINITY if kind == resource.RLIMIT_NOFILE else hard

    def set_limit(kind: int, limits: tuple[int, int]) -> None:
        if not 0 <= limits[0] <= OPEN_MAX:
            raise ValueError("current limit exceeds maximum limit")
        setrlimit(kind, (limits[0], real_hard))

    os.listdir = lambda path=".": listdir("/no-proc" if str(path).startswith("/proc") else path)
    os.sysconf = lambda name: 2**63 - 1 if name == "SC_OPEN_MAX" else sysconf(name)
    resource.getrlimit = get_limit
    resource.setrlimit = set_limit


def _simulate_files() -> None:
    """Linux's calls for syncing and allocating are missing, and the volume has neither F_FULLFSYNC nor SEEK_DATA."""
    import fcntl

    real_fcntl = fcntl.fcntl
    lseek = os.lseek

    def control(descriptor: int, command: int, argument: int = 0) -> int:
        if command == F_FULLFSYNC:
            raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))
        return real_fcntl(descriptor, command, argument)

    def seek(descriptor: int, offset: int, whence: int) -> int:
        if whence in (os.SEEK_DATA, os.SEEK_HOLE):
            raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
        return lseek(descriptor, offset, whence)

    for name in ("fdatasync", "posix_fadvise", "posix_fallocate"):
        vars(os).pop(name, None)
    fcntl.F_FULLFSYNC = F_FULLFSYNC
    fcntl.fcntl = control
    os.lseek = seek


if __name__ == "__main__":
    _simulate_clocks()
    _simulate_descriptors()
    _simulate_files()
    sys.argv = sys.argv[sys.argv.index("-m") + 1 :]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
