"""Starts an embedded server's process, reads the report of its start, and reaps it.

On POSIX this avoids ``subprocess``, which under gevent works only on the main thread and runs Python's fork hooks.
"""

from __future__ import annotations

import _thread
import os
import re
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

import kvserver
from kvserver.system.embedded_files import ALONE_VARIABLE, PROCESS_NAME, REPORT_MARK

REAP_POLL_SECONDS = 0.5
"""How often process 1 of a container looks for a dead server that it has inherited."""


class Launch:
    """One attempt to start the server.

    Args:
        data_dir: The data directory.
        lock: The descriptor of the server's lock, which the process inherits.
        is_alone: No user of an earlier server is alive.

    Attributes:
        report: None while the server is starting. Then the cause of its failure, or "" if it is ready or was killed.

    Raises:
        OSError: The process cannot be created.
    """

    def __init__(self, data_dir: str, lock: int, *, is_alone: bool = False) -> None:
        self.report: str | None = None
        interpreter = _interpreter()
        if _is_frozen() and not os.path.exists(interpreter):
            raise FileNotFoundError(
                "this frozen application has no Python interpreter to run it; "
                "run kvserver separately, and use its address instead of embedded:"
            )
        # -S and -P keep the application's sitecustomize and working directory out of the server.
        command = [interpreter, "-S", "-P", "-m", "kvserver.embedded", data_dir]
        environment = {**os.environ, "PYTHONPATH": _search_path(), ALONE_VARIABLE: "1" if is_alone else ""}
        reading, writing = os.pipe()
        try:
            reap = _spawn(command, environment, lock, writing)
            _start_thread(self._follow, reading, reap)
        except BaseException:
            os.close(reading)
            raise
        finally:
            os.close(writing)

    def _follow(self, reading: int, reap: Callable[[], object]) -> None:
        with open(reading, "rb") as pipe:
            # The server's report is the output after REPORT_MARK. If the server's program failed to load, it wrote no
            # mark, and `rpartition` returns the whole output.
            report = pipe.read().rpartition(REPORT_MARK)[2]
        lines = report.decode(errors="replace").strip().splitlines()
        # Keep the last line, because in a traceback that line has the cause.
        self.report = lines[-1] if lines else ""
        # Ignore the error if the application has already reaped the server. gunicorn's master, for example, reaps all
        # of its children.
        with suppress(ChildProcessError):
            reap()


def _is_frozen() -> bool:
    """Return whether the application was bundled into an executable, as by PyInstaller."""
    return bool(getattr(sys, "frozen", False))


def _interpreter() -> str:
    """Return the Python to run. ``sys.executable`` may be uWSGI, or on Windows a launcher that stays in between."""
    if sys.platform == "win32":
        return os.path.join(sys.base_exec_prefix, "python.exe")
    # A frozen application with a name such as python-shop must not start copies of itself.
    pattern = r"python[\d.]*" if _is_frozen() else r"python.*"
    if re.fullmatch(pattern, os.path.basename(sys.executable or "")):
        return sys.executable
    return os.path.join(sys.base_exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}")


def _search_path() -> str:
    """Return where the server finds the standard library, this package and its dependencies, but no application."""
    standard_library = os.path.dirname(os.__file__)
    installation = os.path.dirname(os.path.dirname(kvserver.__file__))
    entries = []
    for entry in sys.path:
        # `abspath` fails if the entry is relative and the working directory was deleted.
        with suppress(FileNotFoundError):
            entries.append(os.path.abspath(entry))
    # The standard library comes first, because with `pip install --target` the packages are beside the application.
    compiled = [entry for entry in entries if os.path.basename(entry) in ("lib-dynload", "DLLs")]
    packages = filter(_has_installed_packages, entries)
    return os.pathsep.join(dict.fromkeys((standard_library, *compiled, installation, *packages)))


def _has_installed_packages(entry: str) -> bool:
    if os.path.basename(entry) in ("site-packages", "dist-packages") or entry.endswith((".egg", ".whl")):
        return True
    try:
        return any(name.endswith(".dist-info") for name in os.listdir(entry))
    except OSError:
        return False


def _spawn(command: list[str], environment: dict[str, str], lock: int, output: int) -> Callable[[], object]:
    """Create the process, and return a function that blocks until it has exited."""
    if sys.platform == "win32":
        return _spawn_on_windows(command, environment, lock, output)
    # Use `posix` directly, because gevent patches the same functions in `os`.
    import posix

    streams = [(os.POSIX_SPAWN_DUP2, lock, 0), (os.POSIX_SPAWN_DUP2, output, 1), (os.POSIX_SPAWN_DUP2, output, 2)]
    pid = posix.posix_spawn(
        command[0],
        command,
        environment,
        file_actions=streams,
        # Block Ctrl-C in the server until it has left the terminal's process group.
        setsigmask=(signal.SIGINT,),
        setsigdef=(signal.SIGTERM, signal.SIGINT),
    )
    return lambda: posix.waitpid(pid, 0)


if sys.platform == "win32":

    def _spawn_on_windows(
        command: list[str], environment: dict[str, str], lock: int, output: int
    ) -> Callable[[], object]:
        import subprocess

        def start(flags: int) -> subprocess.Popen[bytes]:
            flags |= subprocess.DETACHED_PROCESS | subprocess.CREATE_NEW_PROCESS_GROUP
            return subprocess.Popen(
                command, env=environment, stdin=lock, stdout=output, stderr=output, creationflags=flags
            )

        try:
            return start(subprocess.CREATE_BREAKAWAY_FROM_JOB).wait
        except PermissionError:
            # This process's Windows job object does not let a child break away, so the server starts inside the job.
            return start(0).wait


@cache
def reap_inherited_servers() -> None:
    """Start reaping exited servers. The kernel makes them children of this process if it is PID 1 in a container."""
    _start_thread(_reap_inherited)


def _reap_inherited() -> None:
    if sys.platform != "linux":
        return
    import posix

    sleep = _unpatched(time, "sleep")
    while True:
        # WNOWAIT only peeks at an exited child, because the exit status of any child but a server belongs to the
        # application. OSError means that there is no child, or that the application has just reaped it.
        with suppress(OSError):
            while True:
                zombie = posix.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if zombie is None:
                    break
                with open(f"/proc/{zombie.si_pid}/comm", "rb") as name:
                    if name.read().strip() != PROCESS_NAME.encode():
                        break
                posix.waitpid(zombie.si_pid, os.WNOHANG)
        sleep(REAP_POLL_SECONDS)


def _start_thread(function: Callable[..., None], *arguments: object) -> None:
    """Start an OS thread for which the interpreter does not wait at exit."""
    _unpatched(_thread, "start_new_thread")(function, arguments)


def _unpatched(module: Any, name: str) -> Any:
    monkey = sys.modules.get("gevent.monkey")
    return getattr(module, name) if monkey is None else monkey.get_original(module.__name__, name)
