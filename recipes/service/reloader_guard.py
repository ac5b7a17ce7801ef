"""Keeps the parent process of a development server's reloader from running handlers.

That process imports the application once, and then only restarts a child whenever a file changes. A service that was
started at import would take its share of the work with the old code, forever. The parent cannot be recognized at the
start, because ``app.run(debug=True)`` comes later, so the guard checks again until the reloader has had time to begin.
"""

from __future__ import annotations

import asyncio
from contextvars import Context

from recipes._runtime.callables import run_in_background
from recipes._runtime.lifecycle import start_detached
from recipes._runtime.loggers import get_logger
from recipes.service.process.application_server import is_reloader_parent
from recipes.service.runtime import Runtime

logger = get_logger(__name__)

POLL_SECONDS = 0.25

POLLS_MAX = 1200
"""Polls for five minutes, because a program may run migrations between starting its service and its server."""


class ReloaderGuard:
    """A resource of a blocking service only. An async service cannot run while its program blocks in a reloader."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._timer: asyncio.TimerHandle | None = None

    async def open(self) -> None:
        """Begin to check."""
        self._check_later(POLLS_MAX)

    async def close(self) -> None:
        """Stop checking."""
        if self._timer is not None:
            self._timer.cancel()

    def _check_later(self, polls: int) -> None:
        self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._check, polls - 1, context=Context())

    def _check(self, polls: int) -> None:
        if is_reloader_parent():
            logger.info("stopping %r in the reloader's parent process; the child runs it", self._runtime)
            if self._runtime.announcer is not None:
                # Skip the drain delay, because this process has served no requests.
                self._runtime.announcer.skips_delay = True
            run_in_background(start_detached(self._runtime.stop(), name="recipes-reloader"))
        elif polls:
            self._check_later(polls)
