"""Runs an ordinary single member for as long as it has users."""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import os
import signal
import stat
import sys
import time

from kvserver import limits
from kvserver.cli import EXIT_FAILURE, raise_descriptor_limit, set_up_logging
from kvserver.config import Config
from kvserver.embedded.address import Address
from kvserver.embedded.lease_deadlines import restore_deadlines, save_deadlines
from kvserver.embedded.output import Output
from kvserver.errors import StartupError
from kvserver.server import Server
from kvserver.system.embedded_files import IDLE_VARIABLE, EmbeddedFiles
from kvserver.system.file_lock import is_at, try_lock
from kvserver.system.processes import on_stop_signals, run_on_fastest_loop
from kvserver.system.runtime import freeze_heap, platform_notices
from kvserver.version import KVSERVER_VERSION

log = logging.getLogger(__name__)


class EmbeddedServer:
    """A server that stops when it has had no user for a while."""

    def __init__(self, files: EmbeddedFiles, output: Output) -> None:
        self._files = files
        self._output = output
        self._address = Address(files)
        self._idle_seconds = float(os.environ.get(IDLE_VARIABLE) or limits.EMBEDDED_IDLE_SECONDS)
        self._poll_seconds = min(limits.EMBEDDED_POLL_SECONDS, self._idle_seconds / 2)
        self._stop_at = float("inf")
        self._is_unused = False
        self._member_lock = os.path.join(files.data_dir, "member", "lock")

    async def serve(self) -> None:
        """Start, serve and stop.

        Raises:
            StartupError: The server failed to start or hit a fatal error.
        """
        self._restrict_folder()
        config = Config(
            data_dir=self._files.data_dir,
            listen_client_urls=(self._address.listen_url,),
            advertise_client_urls=self._address.advertised_urls,
            heartbeat_interval=limits.EMBEDDED_TICK_MS,
            auto_compaction_retention=limits.EMBEDDED_HISTORY,
        )
        async with Server(config, standalone=True, credential=self._address.credential) as server:
            member_lock = os.stat(self._member_lock)
            engine = server.engine
            await restore_deadlines(engine, self._files.deadlines)
            freeze_heap()
            on_stop_signals(self._stop_soon)
            self._address.publish(server.client_url)
            self._output.report_ready()
            failing = asyncio.create_task(server.wait_closed())
            waiting = asyncio.create_task(self._wait_until_unused(member_lock))
            try:
                done, _ = await asyncio.wait((failing, waiting), return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            finally:
                failing.cancel()
                waiting.cancel()
                self._address.withdraw()
        if self._is_unused:
            save_deadlines(engine, self._files.deadlines)

    def _stop_soon(self, received: signal.Signals) -> None:
        """Let the users finish first: systemd signals them at the same time, and they have locks to release."""
        log.info("received signal; shutting down after the last user", extra={"signal": received.name})
        self._idle_seconds = 0.0
        self._stop_at = min(self._stop_at, time.monotonic() + limits.EMBEDDED_STOP_SECONDS_MAX)

    async def _wait_until_unused(self, member_lock: os.stat_result) -> None:
        used_at = time.monotonic()
        last_arrival = 0
        while time.monotonic() < self._stop_at:
            await asyncio.sleep(self._poll_seconds)
            self._exit_if_directory_is_gone(member_lock)
            self._restrict_folder()
            if not self._address.is_published:
                log.info("the address was deleted, so no client can connect; shutting down")
                return
            self._output.rotate_log()
            lock = try_lock(self._files.users_lock, shared=False)
            if lock is None:
                used_at = time.monotonic()
                continue
            with lock:
                # Each user touches the file, so that one that comes and goes between two polls counts too.
                arrival = os.fstat(lock.fileno()).st_mtime_ns
                if arrival != last_arrival:
                    last_arrival = arrival
                    used_at = time.monotonic()
                if time.monotonic() - used_at >= self._idle_seconds:
                    self._address.withdraw()
                    self._is_unused = True
                    log.info("no users are left; shutting down")
                    return

    def _restrict_folder(self) -> None:
        """Close the private folder to other users again, as after ``chmod -R`` or a copy."""
        if sys.platform != "win32" and stat.S_IMODE(os.stat(os.curdir).st_mode) & 0o077:
            os.chmod(os.curdir, 0o700)

    def _exit_if_directory_is_gone(self, member_lock: os.stat_result) -> None:
        """Exit as in a crash. A graceful stop would write to the path, which may belong to another server by now."""
        if not is_at(0, self._files.server_lock) or not is_at(member_lock, self._member_lock):
            log.info("the data directory was deleted or moved; exiting")
            os._exit(0)


def run(files: EmbeddedFiles) -> int:
    """Run the server of a data directory whose lock this process holds; return the exit code."""
    output = Output(files)
    try:
        os.chdir(files.folder)
        output.open_log()
        set_up_logging(log_format="console")
        logging.getLogger("kvserver.web.server").setLevel(logging.WARNING)  # it calls any address without TLS insecure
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
