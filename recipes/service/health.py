"""What ``svc.health()`` returns."""

from __future__ import annotations

from dataclasses import dataclass

from recipes._base.problem import Problem


class _ProblemsSlot:
    """Holds the problems outside the fields, because applications serve ``asdict(health)`` to anyone who asks."""

    __slots__ = ("_problems",)


@dataclass(frozen=True, slots=True)
class Health(_ProblemsSlot):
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

    @property
    def problems(self) -> tuple[Problem, ...]:
        """What does not do its job in this process, oldest first. It affects neither ``ok`` nor ``asdict``."""
        return getattr(self, "_problems", ())

    def __bool__(self) -> bool:
        return self.ok


def with_problems(health: Health, problems: tuple[Problem, ...]) -> Health:
    """Complete a new ``Health``, and return it."""
    object.__setattr__(health, "_problems", problems)
    return health
