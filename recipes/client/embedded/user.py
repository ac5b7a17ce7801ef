"""One client's use of an embedded server: it keeps the server alive, connects to it, and starts it if none runs.

Nothing here waits. The caller polls, so the same code serves event loops and ``kvctl``'s blocking client.
"""

from __future__ import annotations

import _thread
import os
import socket
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from io import FileIO

from kvserver.limits import EMBEDDED_START_SECONDS_MAX
from kvserver.system.embedded_files import EmbeddedFiles
from kvserver.system.file_lock import is_at, try_lock
from recipes.client.embedded.directory import (
    check_never_used,
    check_not_moved,
    check_owner,
    has_store,
    prepare_directory,
)
from recipes.client.embedded.launch import Launch, reap_inherited_servers
from recipes.client.embedded.sockets import connect

POLL_SECONDS = 0.01
"""How long a caller waits between two calls of :meth:`EmbeddedUser.try_connect`."""

RESTART_SECONDS = (1.0, 2.0, 4.0, 8.0, 15.0, 30.0)
"""After each consecutive failed start, how long a client reports the same cause instead of starting another process."""

KILLED_STARTS_MAX = 5
"""This many servers in a row that die without a report count as a failed start."""

REPLACE_SECONDS = 1.0
"""How long a user whose directory has disappeared creates nothing there. A deletion or a restore may be in progress."""

_launches: weakref.WeakValueDictionary[str, Launch] = weakref.WeakValueDictionary()
"""This process's latest start for each directory. One client has several users, and any of them may have made it."""

# This lock blocks forks while a server is being started. A child forked at that moment would inherit the server's lock
# file and report pipe, and would keep both open after the server had died.
_no_fork = _thread.RLock()
if hasattr(os, "register_at_fork"):

    def _allow_fork_in_child() -> None:
        global _no_fork
        _no_fork = _thread.RLock()
        _launches.clear()

    os.register_at_fork(
        before=lambda: _no_fork.acquire(),
        after_in_parent=lambda: _no_fork.release(),
        after_in_child=_allow_fork_in_child,
    )


class StartError(Exception):
    """The server cannot start. The message has the cause and the log's path."""


class EmbeddedUser:
    """Counts as a user of a data directory's server from :meth:`try_connect` until :meth:`leave`. Not thread-safe.

    Args:
        data_dir: The directory's absolute path.
        warn: Shows a line to the person who runs the program.
    """

    def __init__(self, data_dir: str, warn: Callable[[str], None]) -> None:
        self._files = EmbeddedFiles(data_dir)
        self._warn = warn
        self._has_connected = False
        self._has_announced_store = False
        self._is_alone = False
        self._waited_seconds = 0.0
        self._waiting_since: float | None = None
        self._missing_since: float | None = None
        self._lock: FileIO | None = None
        self._unlock: weakref.finalize[[], EmbeddedUser] | None = None
        self._launch: Launch | None = None
        self._is_waiting_for_other = False
        self._killed_starts = 0
        self._failures = 0
        self._failure = ""
        self._restart_at = 0.0

    @property
    def not_ready_reason(self) -> str:
        """The text for a caller that has run out of time."""
        return f"the embedded server is not ready yet; its log is {self._files.log}"

    @property
    def start_seconds(self) -> float:
        """How long the first connection has waited for a server that this process started, up to a limit.

        Callers do not count that against their timeouts.
        """
        current = 0.0 if self._waiting_since is None else time.monotonic() - self._waiting_since
        return min(self._waited_seconds + current, EMBEDDED_START_SECONDS_MAX)

    @property
    def awaits_own_start(self) -> bool:
        """Whether :attr:`start_seconds` is still growing, so that a caller must not give up."""
        return self._waiting_since is not None and self.start_seconds < EMBEDDED_START_SECONDS_MAX

    def try_connect(self) -> socket.socket | None:
        """Return a connection to the server, or None if it is starting or exiting.

        Raises:
            StartError: The server cannot start.
        """
        began_at = time.monotonic()
        try:
            check_not_moved(self._files)
            has_server = not self._is_being_replaced() and self._enter() and self._ensure_server()
        except OSError as error:
            raise StartError(self._describe(str(error))) from None
        finally:
            self._measure_own_start(began_at)
        if not has_server:
            return None
        try:
            sock = connect(self._files.data_dir)
        except OSError:
            return None
        self._has_connected = True
        self._has_announced_store = False
        self._is_alone = False
        self._measure_own_start(began_at)
        self._launch = None
        self._is_waiting_for_other = False
        self._killed_starts = 0
        self._failures = 0
        return sock

    def leave(self) -> None:
        """Stop keeping the server alive. In a forked child, this does not affect the parent."""
        if self._unlock is not None:
            self._unlock.detach()
        if self._lock is not None:
            # Close the file directly, because calling a `weakref.finalize` object does nothing in a late exit hook.
            self._lock.close()
        self._lock = None

    def _measure_own_start(self, began_at: float) -> None:
        launch = _launches.get(self._files.data_dir)
        if self._has_connected or launch is None or launch.report is not None:
            self._waited_seconds = self.start_seconds
            self._waiting_since = None
        elif self._waiting_since is None:
            self._waiting_since = began_at

    def _is_being_replaced(self) -> bool:
        """Return whether the lock files that this user knows have disappeared only a moment ago."""
        files = self._files
        if self._lock is None or (is_at(self._lock.fileno(), files.users_lock) and os.path.exists(files.server_lock)):
            self._missing_since = None
            return False
        if self._missing_since is None:
            self._missing_since = time.monotonic()
        return time.monotonic() - self._missing_since < REPLACE_SECONDS

    def _enter(self) -> bool:
        """Take the clients' shared lock. Return False if another process holds it exclusively, which is brief."""
        path = self._files.users_lock
        if self._lock is not None and is_at(self._lock.fileno(), path):
            return True
        self.leave()
        prepare_directory(self._files)
        with _no_fork:
            probe = try_lock(path, shared=False)
            if probe is not None:
                probe.close()
        self._is_alone = probe is not None and not self._has_connected
        # Forget any earlier connection, because the directory may have been replaced since.
        self._has_connected = False
        self._lock = try_lock(path, shared=True)
        if self._lock is None:
            return False
        self._unlock = weakref.finalize(self, self._lock.close)
        # Keep the server alive during the exit, because exit hooks still need it to release locks and claims.
        self._unlock.atexit = False
        os.utime(path)
        if os.getpid() == 1:
            reap_inherited_servers()
        return True

    def _ensure_server(self) -> bool:
        """Return whether a server process exists. If not, report its failure or start one."""
        with _no_fork:
            lock = try_lock(self._files.server_lock, shared=False)
            if lock is None:
                self._is_waiting_for_other = self._launch is None
                if self._launch is not None and self._launch.report:
                    # Check the report of the server that this client started, although the server lock is held. That
                    # server may have failed, and the lock may belong to a server that another client started later.
                    self._check_last_start()
                return True
            with lock:
                if self._launch is not None and self._launch.report is None:
                    # The server's process has exited, and its report is about to arrive.
                    return False
                self._check_last_start()
                is_new = not has_store(self._files)
                if is_new:
                    check_never_used(self._files)
                self._start(lock)
        if is_new and not self._has_announced_store:
            self._has_announced_store = True
            self._warn(f"creating a new, empty store in {self._files.data_dir}")
        # The import is local, because kvctl otherwise starts without loading `logging`.
        from recipes._runtime.loggers import get_logger

        get_logger("recipes.client.embedded").info("starting the embedded server for %s", self._files.data_dir)
        return False

    def _check_last_start(self) -> None:
        """Raise ``StartError`` if the start for which this client waited has failed, or one did recently."""
        if cause := self._take_cause():
            self._failure = self._describe(cause)
            self._restart_at = time.monotonic() + RESTART_SECONDS[min(self._failures, len(RESTART_SECONDS) - 1)]
            self._failures += 1
        if time.monotonic() < self._restart_at:
            raise StartError(self._failure)

    def _take_cause(self) -> str:
        launch = self._launch
        was_waiting = self._is_waiting_for_other
        self._launch = None
        self._is_waiting_for_other = False
        if launch is not None:
            if launch.report:
                return launch.report
            self._killed_starts += 1
            if self._killed_starts >= KILLED_STARTS_MAX:
                return "its process was killed during each start, perhaps for lack of memory"
        elif was_waiting:
            with suppress(FileNotFoundError), open(self._files.failure, "rb") as failure:
                return failure.read().decode(errors="replace")
        return ""

    def _start(self, lock: FileIO) -> None:
        files = self._files
        check_owner(files)
        for stale in (files.failure, files.address):
            with suppress(FileNotFoundError):
                os.unlink(stale)
        self._launch = Launch(files.data_dir, lock.fileno(), is_alone=self._is_alone)
        _launches[files.data_dir] = self._launch

    def _describe(self, cause: str) -> str:
        return f"the embedded server for {self._files.data_dir} cannot start: {cause} (log: {self._files.log})"
