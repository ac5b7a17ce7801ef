"""Lets a gunicorn worker distinguish its own replacement from the end of the server.

A worker gets the same SIGTERM for a reload as for a shutdown. But at a shutdown the master closes its listening
sockets, which Linux shows in ``/proc``. Where that cannot be read, every exit counts as a shutdown.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from itertools import islice, takewhile
from pathlib import Path

TCP_LISTEN = "0A"
UNIX_LISTEN = "00010000"


class GunicornMaster:
    """The parent of this process, if that is a gunicorn worker. Create it while the worker's sockets are open."""

    def __init__(self) -> None:
        self._pid = os.getppid()
        self._listeners: set[str] = set()
        if "gunicorn.arbiter" in sys.modules:
            self._listeners = (_tcp_listeners() | _unix_listeners()) & _open_files(os.getpid()) & _open_files(self._pid)

    def is_listening(self) -> bool:
        """Return whether the master still holds the server's sockets, so that new workers will serve them."""
        return bool(self._listeners) and self._listeners <= _open_files(self._pid)


def _open_files(pid: int) -> set[str]:
    found = set()
    with suppress(OSError):  # not Linux, another user's process, or it has exited
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # closed meanwhile
                found.add(os.readlink(descriptor))
    return found


def _tcp_listeners() -> set[str]:
    found: set[str] = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError), open(table) as lines:
            rows = map(str.split, islice(lines, 1, None))  # listeners come first; a busy server has many other rows
            found.update(f"socket:[{row[9]}]" for row in takewhile(lambda row: row[3] == TCP_LISTEN, rows))
    return found


def _unix_listeners() -> set[str]:
    with suppress(OSError), open("/proc/net/unix", errors="replace") as lines:  # a row ends with an arbitrary path
        return {f"socket:[{row[6]}]" for row in map(str.split, lines) if len(row) > 6 and row[3] == UNIX_LISTEN}
    return set()
