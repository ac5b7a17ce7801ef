"""What a recipe's handler loop gets from whatever runs it: a session and slots. It is always an argument of the run."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta

from recipes._core.handlers.dispatcher import Dispatcher
from recipes._core.leases.session_source import ExclusiveSessionSource, SessionSource, SharedSession
from recipes.client.client import Client


@dataclass(frozen=True, slots=True)
class Host:
    """The session and the dispatcher of a started service. A bare recipe has ``Host()``: a private lease, no limit."""

    shared_session: SharedSession | None = None
    dispatcher: Dispatcher = field(default_factory=Dispatcher)

    def session(self, client: Client, ttl: int | timedelta, *prefixes: str) -> SessionSource:
        """Return a session source for a user whose leased keys are all under ``prefixes``. The caller closes it."""
        if self.shared_session is None:
            return ExclusiveSessionSource(client, ttl)
        return self.shared_session.share(*prefixes)
