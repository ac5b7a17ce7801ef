"""The event loop of the library's threads, which the application's exceptions and mocks must not stop."""

from __future__ import annotations

import asyncio
import socket
import sys
import threading
import time
from collections.abc import Sized
from functools import cached_property

from kvserver.system.clock import real_monotonic
from recipes._runtime.busy_handlers import BusyHandlers
from recipes._runtime.loggers import for_recipe, get_logger

logger = for_recipe(get_logger(__name__), "client")

RESTART_SECONDS = 0.05
"""The backoff before a failed loop resumes, because the cause may persist."""

_WAKEUP_BYTES_MAX = 4096

if sys.platform == "win32":
    _PlatformLoop = asyncio.ProactorEventLoop
else:
    _PlatformLoop = asyncio.SelectorEventLoop


class Resilient(asyncio.BaseEventLoop):
    """A mixin for a loop that runs until it is stopped, and whose wakeup lets a caller's interrupt through."""

    _ready: Sized
    _csock: socket.SocketType | None
    _ssock: socket.socket | None

    # `time.sleep` is bound at import, because an application's test may mock it later.
    _sleep = staticmethod(time.sleep)

    # A test that mocks or freezes `time.monotonic` would otherwise stall every timer, including lease renewals.
    time = staticmethod(real_monotonic)

    @cached_property
    def busy_handlers(self) -> BusyHandlers:
        """The log records that wait for a handler. Loggers recognize the library's loops by this attribute."""
        return BusyHandlers(logger, self._release_handler)

    def has_ready_callbacks(self) -> bool:
        """Return whether anything else would run before a callback that is scheduled now."""
        return bool(self._ready)

    def _release_handler(self, lock: threading.RLock) -> None:
        lock.release()

    def run_until_stopped(self) -> None:
        """Like ``run_forever``, but resume after an exception. Clients and leases cannot move to another loop."""
        while True:
            try:
                self.run_forever()
            except BaseException:
                logger.exception("the recipes' event loop was interrupted by an exception; resuming it")
                self._sleep(RESTART_SECONDS)
            else:
                return

    def _read_from_self(self) -> None:
        """Discard the wakeups with one system call. asyncio reads until a call fails, which takes at least two.

        asyncio also finds signal numbers there, but only a loop on the main thread can have signal handlers.
        """
        assert self._ssock is not None
        try:
            self._ssock.recv(_WAKEUP_BYTES_MAX)
        except BlockingIOError:
            return

    def _write_to_self(self) -> None:
        """Wake the loop. asyncio ignores every ``OSError`` here, including the ``TimeoutError`` of a signal handler."""
        wakeup = self._csock
        if wakeup is None:
            return
        try:
            wakeup.send(b"\0")
        except BlockingIOError:
            # The socket's buffer is full of earlier wakeups, so the loop wakes anyway.
            return
        except OSError:
            is_closing = self._ssock is None or self._ssock.fileno() < 0
            if not is_closing:
                raise


class ResilientLoop(Resilient, _PlatformLoop):
    """The platform's default loop."""
