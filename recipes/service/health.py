"""What ``svc.health()`` returns."""

from __future__ import annotations

from dataclasses import dataclass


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
