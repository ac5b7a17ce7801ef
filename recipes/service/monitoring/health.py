"""What ``svc.health()`` returns."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from recipes._runtime.problem import Problem


class Verdicts(NamedTuple):
    """Why each probe fails, or "" if it passes. The reasons are fixed words, so that they reveal nothing sensitive."""

    not_live: str = ""
    not_ready: str = ""


STARTING = "starting"
DRAINING = "draining"
REFUSED = "registration refused"
FAILING = "handler failing"
BLOCKED = "event loop blocked"


class _Details:
    """Keeps details out of the dataclass's fields, because applications serve ``asdict(health)`` publicly."""

    __slots__ = ("_problems", "_verdicts")


@dataclass(frozen=True, slots=True)
class Health(_Details):
    """The state of a service in this process.

    Use ``live`` and ``ready`` for probes. The object is true if ``ok`` is true. To serve its fields as JSON, convert it
    with ``dataclasses.asdict``.

    Attributes:
        ok: Whether the service is started, is not draining, and has nothing in ``failing``. If this process runs
            handlers other than broadcast subscriptions, ``session_alive`` must be true as well.
        started: Whether the service has started and has not finished stopping.
        handlers_running: Whether this process runs handlers other than broadcast subscriptions, takes new work for
            them, and has no loop in ``failing``.
        session_alive: Whether the lease that the handlers share is valid. It becomes false at most ``ttl`` seconds into
            an outage. A process that runs no handlers, or only broadcast subscriptions, has no such lease.
        draining: Whether the shutdown is in progress. It is false again once the service has stopped.
        failing: The names of the loops that have failed and are being restarted, for example because a permission is
            missing. Each handler has such a loop, and stored schedules have one named ``"scheduler"``. An exception in
            a handler's own code is not a failure of its loop. The name ``"registration"`` means that the store refuses
            this process's first registration.
    """

    ok: bool
    started: bool
    handlers_running: bool
    session_alive: bool
    draining: bool
    failing: tuple[str, ...]

    @property
    def live(self) -> bool:
        """The result for a liveness probe. It is false if the event loop is blocked while the store is reachable."""
        return not verdicts_of(self).not_live

    @property
    def ready(self) -> bool:
        """Whether the process should get traffic, and a rolling deploy may go on. Use it for a readiness probe.

        It is false until the service has started and the store has accepted its registration, during the shutdown,
        while the event loop is blocked, and while anything is in ``failing``. An outage of the store does not make it
        false.
        """
        return not verdicts_of(self).not_ready

    @property
    def problems(self) -> tuple[Problem, ...]:
        """The problems of this process, oldest first. They affect neither ``ok`` nor ``dataclasses.asdict``."""
        return getattr(self, "_problems", ())

    def __bool__(self) -> bool:
        return self.ok


def with_details(health: Health, problems: tuple[Problem, ...], verdicts: Verdicts) -> Health:
    """Complete a new ``Health``, and return it."""
    object.__setattr__(health, "_problems", problems)
    object.__setattr__(health, "_verdicts", verdicts)
    return health


def verdicts_of(health: Health) -> Verdicts:
    """Return the results of the probes. For a ``Health`` that the application created, they are derived from ``ok``."""
    return getattr(health, "_verdicts", Verdicts(not_ready="" if health.ok else STARTING))
