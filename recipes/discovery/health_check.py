"""Periodic health checks for a registration.

A check often calls the application's own address, which responds only after startup. Startup therefore waits briefly
for a single result, and the check is retried quickly until it first passes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from recipes._base.callables import check_function, perform
from recipes._base.loggers import get_logger
from recipes.discovery.network_check import CHECK_SHARE_MAX, NetworkCheck

logger = get_logger("recipes.registration.healthcheck")

Check: TypeAlias = Callable[[], Awaitable[bool] | bool]
"""Returns whether the instance is healthy. An exception counts as a failure."""

CHECK_FAILURES = 2
"""Consecutive failed checks before the instance is deregistered. A single failure may be a load spike."""

FIRST_CHECK_SECONDS = 1.0
"""Timeout of the first check at startup. An application that is not serving yet may accept a call but not respond."""

RECHECK_SECONDS_MIN = 0.05
"""Initial delay between checks. It doubles each time until the first success."""


def check_of(check: Check | str | None, address: str, interval: float) -> Check | None:
    """Return the function for a ``check=`` argument, which may be ``"tcp"`` or a URL."""
    if not isinstance(check, str):
        return check
    try:
        return NetworkCheck(check, address, interval * CHECK_SHARE_MAX).passes
    except ValueError as error:
        raise ValueError(f"check={check!r}: {error}") from None


class HealthCheck:
    """Runs a health check periodically and tracks the result.

    Args:
        check: The application's check function.
        interval: Seconds between checks; also the timeout of each check.
        what: The name to use in log messages.
        on_change: Called on the event loop when ``healthy`` changes.
        failures: Consecutive failures before the instance is unhealthy.

    Attributes:
        healthy: The current result. False until the first success.
    """

    def __init__(self, check: Check, interval: float, what: str, on_change: Callable[[], None], failures: int) -> None:
        self._check = check_function("check", check)
        self._interval = interval
        self._failures = failures
        self._what = what
        self._on_change = on_change
        self._has_passed = False
        self._running: asyncio.Task[bool] | None = None
        self.healthy = False

    async def check_first(self) -> None:
        """Run the initial check at startup."""
        self.healthy = await self._passes(min(self._interval, FIRST_CHECK_SECONDS))
        self._has_passed = self.healthy
        if not self.healthy:
            logger.info("%s: waiting for the health check to pass before registering", self._what)

    async def run(self) -> None:
        """Run checks until cancelled."""
        failures = 0
        delay = self._interval if self._has_passed else min(self._interval, RECHECK_SECONDS_MIN)
        while True:
            await asyncio.sleep(delay)
            passed = await self._passes(self._interval)
            if self._running is not None:
                self._running.cancel()
            self._has_passed |= passed
            delay = self._interval if self._has_passed else min(self._interval, delay * 2)
            failures = 0 if passed else failures + 1
            healthy = passed or (self.healthy and failures < self._failures)
            if healthy is not self.healthy:
                self.healthy = healthy
                if healthy:
                    logger.info("%s: health check passed", self._what)
                else:
                    logger.warning("%s: health check failed; deregistering the instance", self._what)
                self._on_change()

    async def _passes(self, seconds: float) -> bool:
        """Return the result of the running check, starting one if needed. Return False on timeout."""
        if self._running is None:
            self._running = asyncio.get_running_loop().create_task(self._run_check())
        await asyncio.wait({self._running}, timeout=seconds)
        if not self._running.done():
            logger.info("%s: health check timed out after %g s", self._what, seconds)
            return False
        finished = self._running
        self._running = None
        return not finished.cancelled() and finished.result()

    async def _run_check(self) -> bool:
        try:
            return bool(await perform(self._check))
        except Exception as error:
            logger.info("%s: health check: %s", self._what, repr(error))
            return False

    def stop(self) -> None:
        """Cancel the running check. A function running in a thread cannot be interrupted and is abandoned."""
        if self._running is not None:
            self._running.cancel()
