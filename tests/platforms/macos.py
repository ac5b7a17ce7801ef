"""Simulates on Linux the documented differences of macOS that matter to the server and to the library.

With ``TESTS_MACOS=1``, pytest and ``make demo`` call :func:`simulate` in all their Python processes, through
``macos_site``. ``python macos.py -m MODULE ARGUMENTS`` also simulates the clocks and the descriptor limits, and that is
how their embedded servers run. None of this is a substitute for a run on a Mac.
"""

from __future__ import annotations

import errno
import os
import runpy
import socket
import struct
import sys
import time
from array import array
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

SLEPT_VARIABLE = "TESTS_MACOS_SLEPT"
"""Names a file. The machine has slept for ``SLEEP_SECONDS`` once it exists."""

SLEEP_SECONDS = 14 * 3600
OPEN_MAX = 10240
F_FULLFSYNC = 51

SITE = Path(__file__).with_name("macos_site")
"""With this directory on ``PYTHONPATH``, a process starts in the simulation."""

_PYTHON_VARIABLE = "TESTS_MACOS_PYTHON"
"""Names the real interpreter for ``macos_site/python``."""

_SO_ATTACH_FILTER = 26
_SO_DETACH_FILTER = 27
_BPF_RETURN = 6

_lseek = os.lseek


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


def seek(descriptor: int, offset: int, whence: int) -> int:
    """``SEEK_DATA`` does not stay in the data in which the offset lies. It goes to the next, or fails with ENXIO."""
    if whence == os.SEEK_DATA:
        offset = _lseek(descriptor, offset, os.SEEK_HOLE)
    return _lseek(descriptor, offset, whence)


def _simulate_files() -> None:
    """Linux's calls for syncing and allocating are missing, and the volume has no F_FULLFSYNC."""
    import fcntl

    real_fcntl = fcntl.fcntl

    def control(descriptor: int, command: int, argument: int = 0) -> int:
        if command == F_FULLFSYNC:
            raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))
        return real_fcntl(descriptor, command, argument)

    for name in ("fdatasync", "posix_fadvise", "posix_fallocate"):
        vars(os).pop(name, None)
    fcntl.F_FULLFSYNC = F_FULLFSYNC
    fcntl.fcntl = control
    os.lseek = seek


def _is_called_from(*packages: str) -> bool:
    """Return whether the caller's caller is in one of these packages."""
    return sys._getframe(2).f_globals.get("__name__", "").partition(".")[0] in packages


def _simulate_sockets() -> None:
    """A TCP port that is bound but has no listener does not refuse connections. It never responds to them.

    Linux does the same for a listener whose packet filter drops everything, so ``bind`` creates such a listener.
    """
    bind = socket.socket.bind
    listen = socket.socket.listen
    drop_everything = array("B", struct.pack("HBBI", _BPF_RETURN, 0, 0, 0))

    def bind_silently(self: socket.socket, address: Any) -> None:
        bind(self, address)
        is_tcp = self.type == socket.SOCK_STREAM and self.family != socket.AF_UNIX
        # Leave other libraries' sockets alone, because they may start listening in C, which would keep the filter.
        if is_tcp and _is_called_from("kvserver", "recipes", "tests", "__main__"):
            address_of_filter, _ = drop_everything.buffer_info()
            self.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, address_of_filter))
            listen(self)

    def listen_and_respond(self: socket.socket, *backlog: int) -> None:
        # ENOENT means that the socket has no filter.
        with suppress(FileNotFoundError):
            self.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        listen(self, *backlog)

    socket.socket.bind = bind_silently
    socket.socket.listen = listen_and_respond


class _SysOnMacos(ModuleType):
    """``sys.platform`` is "darwin", but only for the product. The standard library would import macOS's C modules."""

    @property
    def platform(self) -> str:
        real = vars(self)["platform"]
        return "darwin" if real == "linux" and _is_called_from("kvserver", "recipes") else real

    @platform.setter
    def platform(self, name: str) -> None:
        vars(self)["platform"] = name

    @property
    def executable(self) -> str:
        """An embedded server must run in the simulation if its client does, or they disagree about its address."""
        real = vars(self)["executable"]
        starts_server = sys._getframe(1).f_globals.get("__name__") == "recipes.client.embedded.launch"
        return str(SITE / "python") if starts_server and real == os.environ.get(_PYTHON_VARIABLE) else real

    @executable.setter
    def executable(self, path: str) -> None:
        vars(self)["executable"] = path


def simulate() -> None:
    """Give this process the platform name, the file calls and the sockets of macOS. Idempotent."""
    if type(sys) is ModuleType:
        os.environ[_PYTHON_VARIABLE] = sys.executable
        sys.__class__ = _SysOnMacos
        _simulate_files()
        _simulate_sockets()


if __name__ == "__main__":
    _simulate_clocks()
    _simulate_descriptors()
    simulate()
    sys.argv = sys.argv[sys.argv.index("-m") + 1 :]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
