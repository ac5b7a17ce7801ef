"""What ``svc.health()`` returns."""

from __future__ import annotations

import math
from dataclasses import dataclass

from recipes.client.lease_clock import now
from recipes.client.retry import Retry

RECOVERY_SECONDS = 5.0
"""A restarted loop counts as failing for this long, or one that fails at each start would look healthy in between."""


@dataclass(frozen=True, slots=True)
class Health:
    """The state of a service in this process. It is true if ``ok`` is, and ``dataclasses.asdict`` makes it JSON.

    Attributes:
        ok: The service is started and not draining, and nothing is ``failing``. If it runs handlers other than
            broadcast subscriptions in this process, the session is alive.
        started: The service is between its start and the end of its stop.
        handlers_running: This process runs such handlers and takes new work, and nothing is ``failing``.
        session_alive: The lease that the handlers share is valid. It turns false at most ``ttl`` seconds into an
            outage. A process without such handlers has no such lease.
        draining: The shutdown has begun.
        failing: The loops that have failed and are being restarted, such as for a missing permission: those of
            handlers, including broadcast subscriptions, and the ``"scheduler"`` of stored schedules. An exception in a
            handler's own code does not count.
    """

    ok: bool
    started: bool
    handlers_running: bool
    session_alive: bool
    draining: bool
    failing: tuple[str, ...]

    def __bool__(self) -> bool:
        return self.ok


class FailingLoops:
    """Records which loops of one start are being restarted."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    async def backoff(self, description: str, retry: Retry) -> None:
        """Wait before the restart of a loop that has failed."""
        self._until[description] = math.inf
        try:
            await retry.backoff()
        finally:
            self._until[description] = now() + RECOVERY_SECONDS

    @property
    def descriptions(self) -> tuple[str, ...]:
        """The loops that have failed recently. Safe on any thread."""
        return tuple(description for description, until in self._until.copy().items() if now() < until)
