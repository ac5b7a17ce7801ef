"""The health check of a registration: asked again and again, and what it says about the instance.

A check often calls the program's own address, which answers only once the program has started. So the start waits for
one answer, and not for long; until the first success the check is asked in quick succession.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from recipes._base.callables import check_function, perform

logger = logging.getLogger("recipes.registration.healthcheck")

Check: TypeAlias = Callable[[], Awaitable[bool] | bool]
"""Returns whether the instance can do its work; an exception means that it cannot."""

CHECK_FAILURES = 2
"""Health checks that fail in a row before the instance is taken out: one may have met a busy moment."""

FIRST_CHECK_SECONDS = 1.0
"""How long the start waits for the first answer: a program that is not serving yet may accept a call and be silent."""

RECHECK_SECONDS_MIN = 0.05
"""The first pause between two checks before the first success; each is twice as long as the one before it."""


class HealthCheck:
    """Asks a check, and keeps the verdict.

    Args:
        check: The application's function.
        interval: Seconds between two checks, and the most that one may take.
        what: Whose health it is, for the log.
        on_change: Called on the loop when the verdict changes.
        failures: How many checks have to fail in a row.

    Attributes:
        healthy: The verdict; false until the first success.
    """

    def __init__(self, check: Check, interval: float, what: str, on_change: Callable[[], None], failures: int) -> None:
        self._check = check_function("check", check)
        self._interval = interval
        self._failures = failures
        self._what = what
        self._on_change = on_change
        self._has_passed = False
        self._asked: asyncio.Task[bool] | None = None
        self.healthy = False

    async def ask_first(self) -> None:
        """Ask once, for the start."""
        self.healthy = self._has_passed = await self._passes(min(self._interval, FIRST_CHECK_SECONDS))
        if not self.healthy:
            logger.info("%s: registered as soon as its health check passes", self._what)

    async def run(self) -> None:
        """Ask for ever."""
        failures = 0
        pause = self._interval if self._has_passed else min(self._interval, RECHECK_SECONDS_MIN)
        while True:
            await asyncio.sleep(pause)
            passed = await self._passes(self._interval)
            if self._asked is not None:
                self._asked.cancel()
            self._has_passed |= passed
            pause = self._interval if self._has_passed else min(self._interval, pause * 2)
            failures = 0 if passed else failures + 1
            healthy = passed or (self.healthy and failures < self._failures)
            if healthy is not self.healthy:
                self.healthy = healthy
                if healthy:
                    logger.info("%s: its health check passes", self._what)
                else:
                    logger.warning("%s: its health check failed; taking it out", self._what)
                self._on_change()

    async def _passes(self, seconds: float) -> bool:
        """Return the answer of the check that is under way, or of a new one; false when there is none in time."""
        if self._asked is None:
            self._asked = asyncio.get_running_loop().create_task(self._ask())
        await asyncio.wait({self._asked}, timeout=seconds)
        if not self._asked.done():
            logger.info("%s: health check: no answer in %g s", self._what, seconds)
            return False
        asked, self._asked = self._asked, None
        return not asked.cancelled() and asked.result()

    async def _ask(self) -> bool:
        try:
            return bool(await perform(self._check))
        except Exception as error:
            logger.info("%s: health check: %s", self._what, repr(error))
            return False

    def stop(self) -> None:
        """Give up the check that is under way. A function on a thread cannot be ended, and is not waited for."""
        if self._asked is not None:
            self._asked.cancel()
