"""Lets a gunicorn worker distinguish its own replacement from the end of the server.

A worker gets the same SIGTERM for a reload as for a shutdown. But at a shutdown the master closes its listening
sockets, which Linux shows in ``/proc``. With ``--reuse-port`` the master has none, and with ``--user`` a worker may not
see them. A reload then shows by the full set of workers that the master forks before it signals the old ones. Without
``/proc``, every exit counts as a shutdown.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from itertools import islice, takewhile
from pathlib import Path

TCP_LISTEN = "0A"
UNIX_LISTEN = "00010000"

NEW_WORKER_SECONDS = 10.0
"""How recently a sibling must have been forked to count as a successor. Older ones may come from SIGTTIN."""


class GunicornMaster:
    """The parent of this process, if that is a gunicorn worker. Create it while the worker's sockets are open.

    Args:
        worker_count: How many workers the master runs, or 0 if that is unknown.
    """

    def __init__(self, worker_count: int = 0) -> None:
        self._pid = os.getppid()
        self._worker_count = worker_count
        self._successors: set[int] = set()
        self._listeners: set[str] = set()
        if "gunicorn.arbiter" in sys.modules:
            self._listeners = (_tcp_listeners() | _unix_listeners()) & _open_files(os.getpid()) & _open_files(self._pid)

    def is_listening(self) -> bool:
        """Return whether the server keeps listening, so that new workers will serve its address."""
        if self._listeners:
            return self._listeners <= _open_files(self._pid)
        if not self._worker_count:
            return False
        siblings = _children(self._pid)
        self._successors = self._successors or self._find_successors(siblings)
        return not self._successors.isdisjoint(siblings)

    def _find_successors(self, siblings: dict[int, float]) -> set[int]:
        """Return the new workers of a reload. Outside one, a worker has fewer siblings than the master has workers."""
        age_max = min(siblings.get(os.getpid(), 0.0), NEW_WORKER_SECONDS)
        new = {pid for pid, age in siblings.items() if age < age_max}
        return new if len(new) >= self._worker_count else set()


def _children(parent: int) -> dict[int, float]:
    """Return the age in seconds of each live child of a process."""
    found = {}
    # /proc exists only on Linux.
    with suppress(OSError):
        uptime = float(Path("/proc/uptime").read_text().split()[0])
        for pid in filter(str.isdigit, os.listdir("/proc")):
            # The process may have exited since the listing.
            with suppress(OSError):
                # Split only the text after the program's name, which is in parentheses and may contain spaces.
                fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
                if int(fields[1]) == parent and fields[0] != b"Z":
                    found[int(pid)] = uptime - int(fields[19]) / os.sysconf("SC_CLK_TCK")
    return found


def _open_files(pid: int) -> set[str]:
    found = set()
    # This fails on systems other than Linux, for another user's process, and for a process that has exited.
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            # The descriptor may have been closed since the listing.
            with suppress(FileNotFoundError):
                found.add(os.readlink(descriptor))
    return found


def _tcp_listeners() -> set[str]:
    found: set[str] = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError), open(table) as lines:
            # The kernel lists the listening sockets first. Stop after them, because a busy server has many other rows.
            rows = map(str.split, islice(lines, 1, None))
            found.update(f"socket:[{row[9]}]" for row in takewhile(lambda row: row[3] == TCP_LISTEN, rows))
    return found


def _unix_listeners() -> set[str]:
    # Each row ends with a socket's path, which may not be valid UTF-8.
    with suppress(OSError), open("/proc/net/unix", errors="replace") as lines:
        return {f"socket:[{row[6]}]" for row in map(str.split, lines) if len(row) > 6 and row[3] == UNIX_LISTEN}
    return set()
