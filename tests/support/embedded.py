"""Finds and ends the servers behind ``embedded:PATH`` endpoints, which are not children of the test."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from kvserver.system.embedded_files import EmbeddedFiles
from kvserver.system.file_lock import try_lock
from tests.support.waiting import until


def _command_lines() -> Iterator[tuple[int, bytes]]:
    """Yield each process's PID and its arguments, joined by spaces."""
    # Read /proc on Linux, because minimal container images have no ps.
    if sys.platform == "linux":
        for name in filter(str.isdigit, os.listdir("/proc")):
            # The process may have exited since the listing.
            with suppress(OSError), open(f"/proc/{name}/cmdline", "rb") as file:
                yield int(name), file.read().removesuffix(b"\0").replace(b"\0", b" ")
    else:
        for line in subprocess.check_output(["ps", "-Aww", "-o", "pid=", "-o", "command="]).splitlines():
            pid, _, command = line.strip().partition(b" ")
            yield int(pid), command


def server_processes(data_dir: Path) -> dict[int, int]:
    """Return the session of each live server process of a directory, by PID. POSIX only.

    A server forks once to detach, so the number of servers is the number of sessions.
    """
    ending = b"kvserver.embedded " + os.fsencode(data_dir)
    found = {}
    for pid, command in _command_lines():
        if command.endswith(ending):
            with suppress(ProcessLookupError):
                found[pid] = os.getsid(pid)
    return found


def server_pid(data_dir: Path) -> int:
    """Return the PID of the last server that opened the directory."""
    return int((data_dir / "member" / "lock").read_text())


def is_locked(path: str) -> bool:
    """Return whether any process holds a lock on a file."""
    lock = try_lock(path, shared=False)
    if lock is not None:
        lock.close()
    return lock is None


def is_running(data_dir: Path) -> bool:
    """Return whether a server holds the directory's lock."""
    path = EmbeddedFiles(str(data_dir)).server_lock
    return os.path.exists(path) and is_locked(path)


def log_of(data_dir: Path) -> str:
    """Return the log of the directory's servers."""
    return Path(EmbeddedFiles(str(data_dir)).log).read_text(encoding="utf-8", errors="replace")


def start_count(data_dir: Path) -> int:
    """Return how many servers have been started."""
    return log_of(data_dir).count("starting an embedded server")


def kill_server(data_dir: Path) -> None:
    """Kill the running server. A client that is connected may start the next one at once."""
    os.kill(server_pid(data_dir), getattr(signal, "SIGKILL", signal.SIGTERM))


def end_servers(data_dir: Path) -> None:
    """Kill the server of a directory that has no users left, and wait for its exit."""

    def are_gone() -> bool:
        if os.name != "posix":
            # The server may have exited, or may not have written its PID yet.
            with suppress(OSError, ValueError):
                if is_running(data_dir):
                    kill_server(data_dir)
            return not is_running(data_dir)
        pids = server_processes(data_dir)
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not pids and not is_running(data_dir)

    until(are_gone, f"the server of {data_dir} is still running")
