"""Runs an ordinary single member for as long as it has users, and publishes its address and its output to them.

After SIGTERM, the server serves its remaining users for at most five seconds. That is why a systemd unit needs
``KillMode=mixed``.
"""

from __future__ import annotations

import asyncio
import errno
import faulthandler
import logging
import os
import secrets
import signal
import socket
import stat
import sys
import time
from contextlib import ExitStack, suppress
from io import TextIOWrapper
from pathlib import Path
from typing import NoReturn
from urllib.parse import quote

from kvserver import limits
from kvserver.cli import EXIT_FAILURE, raise_descriptor_limit, set_up_logging
from kvserver.config import Config
from kvserver.config.flag_parsing import address_of
from kvserver.embedded.file_guard import FileGuard, wait_until_quiet
from kvserver.embedded.lease_deadlines import LeaseDeadlines
from kvserver.errors import StartupError
from kvserver.server import Server
from kvserver.storage import OsFileSystem
from kvserver.system.embedded_files import ALONE_VARIABLE, IDLE_VARIABLE, REPORT_MARK, EmbeddedFiles
from kvserver.system.file_lock import is_at, try_lock, try_lock_directory
from kvserver.system.processes import on_stop_signals, run_on_fastest_loop
from kvserver.system.runtime import freeze_heap, platform_notices
from kvserver.version import KVSERVER_VERSION

log = logging.getLogger(__name__)

_PREDECESSOR_POLL_SECONDS = 0.02


_UNPUBLISHED = "address.new"
"""The address until the server is ready. It is relative, so the folder's path may be of any length."""

OTHER_FILE_SYSTEM = (
    "choose a directory on a local file system, such as ~/data under WSL, or a named volume in Docker Desktop"
)

_NO_SOCKETS = (errno.EINVAL, errno.EIO, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EPERM)
"""The errors of ``bind`` on a file system that cannot hold a socket."""


_INIT = Path("/proc/1")


class EmbeddedServer:
    """A server that stops when it has had no user for a while."""

    def __init__(self, files: EmbeddedFiles, output: _Output) -> None:
        self._files = files
        self._output = output
        self._address = _Address(files)
        self._idle_seconds = float(os.environ.get(IDLE_VARIABLE) or limits.EMBEDDED_IDLE_SECONDS)
        self._poll_seconds = min(limits.EMBEDDED_POLL_SECONDS, self._idle_seconds / 2)
        self._stop_at = float("inf")
        self._is_unused = False
        self._guard = FileGuard(OsFileSystem(), _exit_untouched, forbidden=files.moved)

    async def serve(self) -> None:
        """Start, serve and stop.

        Raises:
            StartupError: The server failed to start or hit a fatal error.
        """
        self._guard.watch(self._files.server_lock, os.fstat(0))
        self._guard.check()
        self._address.check_support()
        if not _restrict_folder():
            raise StartupError(f"its file system ignores permissions, so any user could connect: {OTHER_FILE_SYSTEM}")
        with _wait_for_directory(self._files):
            await self._run_member()

    async def _run_member(self) -> None:
        config = Config(
            data_dir=self._files.data_dir,
            listen_client_urls=(self._address.listen_url,),
            advertise_client_urls=self._address.advertised_urls,
            heartbeat_interval=limits.EMBEDDED_TICK_MS,
            auto_compaction_retention=limits.EMBEDDED_HISTORY,
        )
        async with Server(config, fs=self._guard, standalone=True, credential=self._address.credential) as server:
            # Use paths relative to the working directory. If the store's directory is moved, the absolute paths may
            # lead to another store.
            _mark_created(Path(os.path.basename(self._files.created)))
            engine = server.engine
            deadlines = LeaseDeadlines(engine.machine.lessor, engine.raft.term, os.path.basename(self._files.deadlines))
            await deadlines.restore(may_have_users=os.environ.get(ALONE_VARIABLE) != "1")
            freeze_heap()
            on_stop_signals(self._stop_soon)
            self._guard.check()
            self._address.publish(server.client_url)
            self._output.report_ready()
            failing = asyncio.create_task(server.wait_closed())
            waiting = asyncio.create_task(self._wait_until_unused(deadlines))
            try:
                done, _ = await asyncio.wait((failing, waiting), return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            finally:
                failing.cancel()
                waiting.cancel()
                self._address.withdraw()
        deadlines.close(is_unused=self._is_unused)

    def _stop_soon(self, received: signal.Signals) -> None:
        """Stop after the last client. systemd signals the clients at the same time, and they have locks to release."""
        log.info("received signal; shutting down after the last user", extra={"signal": received.name})
        self._idle_seconds = 0.0
        self._stop_at = min(self._stop_at, time.monotonic() + limits.EMBEDDED_STOP_SECONDS_MAX)

    async def _wait_until_unused(self, deadlines: LeaseDeadlines) -> None:
        used_at = time.monotonic()
        last_arrival = 0
        while time.monotonic() < self._stop_at:
            await asyncio.sleep(self._poll_seconds)
            self._guard.check()
            _restrict_folder()
            if not self._address.is_published:
                log.info("the address was deleted, so no client can connect; shutting down")
                return
            if _is_awaited_by_init(self._files.users_lock):
                log.info("process 1 is waiting for this server to exit; shutting down")
                return
            deadlines.maintain()
            self._output.rotate_log()
            lock = try_lock(self._files.users_lock, shared=False)
            if lock is None:
                used_at = time.monotonic()
                continue
            with lock:
                # Treat a change in the lock file's modification time as use of the server. Each client process touches
                # the file, so this detects a client that came and went between two polls.
                arrival = os.fstat(lock.fileno()).st_mtime_ns
                if arrival != last_arrival:
                    last_arrival = arrival
                    used_at = time.monotonic()
                if time.monotonic() - used_at >= self._idle_seconds:
                    self._address.withdraw()
                    self._is_unused = True
                    log.info("no users are left; shutting down")
                    return


def _mark_created(marker: Path) -> None:
    """Mark a new store as created, and hide it from git. An existing store may be tracked, so it is left alone."""
    if not marker.exists():
        _ignore_in_git()
        marker.touch()


def _ignore_in_git() -> None:
    """Hide the store's two folders from git. The directory above them may also have a project's files."""
    for folder in (Path(), Path(os.pardir, "member")):
        # Ignore an error: the file may already exist, or the disk may be full.
        with suppress(OSError), open(folder / ".gitignore", "xb") as file:
            file.write(b"*\n")


def _restrict_folder() -> bool:
    """Close the private folder to other users again, as after ``chmod -R`` or a copy. Return whether it is closed."""

    def is_private() -> bool:
        return sys.platform == "win32" or not stat.S_IMODE(os.stat(os.curdir).st_mode) & 0o077

    if not is_private():
        os.chmod(os.curdir, 0o700)
    return is_private()


def _wait_for_directory(files: EmbeddedFiles) -> ExitStack:
    """Wait until no earlier server and no copy is at work in the directory. Return the lock that makes the next wait.

    A predecessor is still running if its ``server.lock`` was deleted and it has not noticed yet. All of this only
    avoids failed starts: the member's own locks are what excludes a second server.
    """
    give_up_at = time.monotonic() + limits.EMBEDDED_QUIET_SECONDS_MAX
    while (lock := try_lock_directory(files.data_dir)) is None and time.monotonic() < give_up_at:
        time.sleep(_PREDECESSOR_POLL_SECONDS)
    if os.path.isdir(files.member) and (member := try_lock_directory(files.member)) is not None:
        # The member directory's lock was free, so no regular kvserver is running there. Release the lock again. Another
        # process may still be writing to the directory, for example to copy a store into place, so wait until the files
        # stop changing.
        member.close()
        wait_until_quiet(files.member)
    return lock or ExitStack()


def _exit_untouched(path: str) -> NoReturn:
    """Exit as in a crash. A graceful stop would write to files that are no longer this server's."""
    log.info("another process has moved, deleted or written a file; exiting", extra={"path": path})
    os._exit(0)


def run(files: EmbeddedFiles) -> int:
    """Run the server of a data directory whose lock this process holds; return the exit code."""
    output = _Output(files)
    try:
        os.chdir(files.folder)
        output.open_log()
        set_up_logging(log_format="console")
        # Silence this logger's notices, because they describe every address without TLS as insecure, even this private
        # one.
        logging.getLogger("kvserver.web.server").setLevel(logging.WARNING)
        faulthandler.enable()
        log.info(
            "starting an embedded server",
            extra={"data-dir": files.data_dir, "pid": os.getpid(), "kvserver-version": KVSERVER_VERSION},
        )
        for notice in platform_notices():
            log.warning("%s", notice)
        raise_descriptor_limit()
        run_on_fastest_loop(EmbeddedServer(files, output).serve())
    except Exception as error:
        is_bug = not isinstance(error, StartupError | OSError)
        log.critical("failed to start or keep running", extra={"error": str(error)}, exc_info=is_bug)
        output.report_failure(repr(error) if is_bug else str(error))
        return EXIT_FAILURE
    return 0


class _Address:
    """Where the server listens: a Unix socket, or a loopback port with a credential.

    The process must run in the folder of ``files``.

    Attributes:
        listen_url: The URL to bind.
        advertised_urls: The URLs for the member list; empty for the bound one.
        credential: What each connection must send first; empty for a Unix socket.
    """

    def __init__(self, files: EmbeddedFiles) -> None:
        self._files = files
        self.listen_url = f"unix://{_UNPUBLISHED}" if files.uses_socket else "http://127.0.0.1:0"
        self.advertised_urls = (f"unix://{quote(os.fsencode(files.socket))}",) if files.uses_socket else ()
        self.credential = b"" if files.uses_socket else secrets.token_hex(16).encode()
        self._published: os.stat_result | None = None

    def check_support(self) -> None:
        """Raise ``StartupError`` if the folder cannot hold the socket.

        A port is no fallback. Such file systems also ignore permissions, so any user could read its credential.
        """
        if sys.platform == "win32" or not self._files.uses_socket:
            return
        with suppress(FileNotFoundError):
            os.unlink(_UNPUBLISHED)
        try:
            with socket.socket(socket.AF_UNIX) as probe:
                probe.bind(_UNPUBLISHED)
        except OSError as error:
            if error.errno not in _NO_SOCKETS:
                raise
            raise StartupError(
                f"its file system cannot hold a Unix socket ({error.strerror}): {OTHER_FILE_SYSTEM}"
            ) from error
        os.unlink(_UNPUBLISHED)

    def publish(self, bound_url: str) -> None:
        """Let clients find the server."""
        if not self._files.uses_socket:
            with open(_UNPUBLISHED, "wb") as file:
                file.write(b"%d %s" % (address_of(bound_url).port, self.credential))
        self._published = os.stat(_UNPUBLISHED)
        os.replace(_UNPUBLISHED, self._files.address)

    @property
    def is_published(self) -> bool:
        """Whether clients can find the server."""
        return self._published is not None and is_at(self._published, self._files.address)

    def withdraw(self) -> None:
        """Make new clients wait for the next server."""
        if not self.is_published:
            # Do not delete the address file. This server has not written the file, and another server may have written
            # it by now.
            return
        # Windows cannot delete a file that a client is reading. That client's connection then fails, and it retries.
        with suppress(FileNotFoundError, PermissionError):
            os.unlink(self._files.address)


def _is_awaited_by_init(users_lock: str) -> bool:
    """Return whether PID 1 is a client of this server, is blocked in ``wait()``, and has no other child.

    Process 1 of a container is the one application that cannot be kept from waiting for the server, because the kernel
    makes it the parent of every orphan. If it is a user and waits until it has no children, it waits for a server that
    is waiting for it.
    """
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


class _Output:
    """Owns the process's standard output and error, which begin as a pipe to the client that started it."""

    def __init__(self, files: EmbeddedFiles) -> None:
        self._files = files
        self._pipe: int | None = os.dup(1)
        # Ignore a broken pipe, because the client that started this server may have exited.
        with suppress(OSError):
            os.write(self._pipe, REPORT_MARK)

    def open_log(self) -> None:
        """Send both streams to the log file, so that it also gets the output of a crash."""
        with open(self._files.log, "ab") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        assert isinstance(sys.stderr, TextIOWrapper)
        # Write the log in UTF-8, regardless of the locale that was inherited from the client.
        sys.stderr.reconfigure(encoding="utf-8", errors="backslashreplace")
        self.rotate_log()

    def rotate_log(self) -> None:
        """Move a large log's contents to ``server.log.1``. Copies, because Windows cannot rename an open file."""
        if os.fstat(2).st_size <= limits.EMBEDDED_LOG_BYTES_MAX:
            return
        # On a full disk, dropping the old lines is better than stopping the server.
        with suppress(OSError), open(self._files.log, "rb") as log, open(f"{self._files.log}.1", "wb") as old:
            log.seek(-limits.EMBEDDED_LOG_BYTES_MAX, os.SEEK_END)
            old.write(log.read())
        os.ftruncate(2, 0)

    def report_ready(self) -> None:
        if self._pipe is not None:
            os.close(self._pipe)
            self._pipe = None

    def report_failure(self, cause: str) -> None:
        """Report why the start failed. Does nothing after a successful start."""
        if self._pipe is None:
            return
        data = cause.encode(errors="backslashreplace")
        # Writing the file can fail too, for example if the start failed because the disk is full.
        with suppress(OSError), open(self._files.failure, "wb") as failure:
            failure.write(data)
        # Ignore a broken pipe, because the client that started this server may have exited.
        with suppress(OSError):
            os.write(self._pipe, data)
