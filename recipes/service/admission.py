"""Keeps a started process unready until the store has accepted it, so that a rolling deploy waits.

A new process cannot tell an outage from a wrong endpoint, so it waits in both cases, and the old processes keep
serving. But an outage must not take an instance out of rotation once that instance has served. Two kinds of process
therefore do not wait for an unreachable store: one that has started from its cached settings, and a worker that
replaces another.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes._core.leases.session_source import SharedSession
from recipes._runtime.error_classification import NO_LEADER_TEXT
from recipes._runtime.lazy_module import LazyModule
from recipes.client.client import Client
from recipes.client.lease_clock import now

if TYPE_CHECKING:
    from recipes.discovery import health_check
    from recipes.service.registration import Announcer
else:
    health_check = LazyModule("recipes.discovery.health_check")


class Admission:
    """Waits for the store's first response after a service's start. Create it on the service's event loop.

    Args:
        client: The service's client.
        announcer: The registration, if the process registers.
        session: The handlers' lease, if the process does nothing but run handlers.
        is_replacement: Whether the application's server has started this worker in place of another.
    """

    def __init__(
        self, client: Client, announcer: Announcer | None, session: SharedSession | None, *, is_replacement: bool
    ) -> None:
        self._problems = client._problems
        self._channel = client._core.channel
        self._announcer = announcer
        self._session = session
        self._is_replacement = is_replacement
        self._is_over = False

    def is_pending(self) -> bool:
        """Return whether the process still waits for the store. Once false, this stays false. Thread-safe."""
        if self._is_over or self._is_accepted() or self._serves_through_outage():
            self._is_over = True
            return False
        # Return False if the caller is the registration's own health check, to avoid a deadlock. The registration waits
        # for that check to pass, and the check would in turn wait for the registration.
        return self._announcer is None or not health_check.in_health_check.get()

    def _is_accepted(self) -> bool:
        if self._announcer is not None:
            return self._announcer.is_accepted
        return self._session is None or self._session.was_opened

    def _serves_through_outage(self) -> bool:
        if self._is_replacement and (self._channel.is_unreachable or NO_LEADER_TEXT in self._channel.outage_note):
            return True
        return any(report.problem.kind == "config_fallback" for report in self._problems.current(now()))
