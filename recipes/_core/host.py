"""What a recipe's handler loop gets from whatever runs it: a session and slots."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from recipes._core.dispatcher import UNLIMITED, Dispatcher, Lane
from recipes._core.session_source import PrivateSession, SessionSource, SharedSession
from recipes.client.client import Client


@dataclass(frozen=True, slots=True)
class Host:
    """The session and the dispatcher of a started service, or neither for a recipe that runs on its own."""

    shared_session: SharedSession | None = None
    dispatcher: Dispatcher | None = None

    def session(self, client: Client, ttl: int | timedelta, *prefixes: str) -> SessionSource:
        """Return a session source for a user whose leased keys are all under ``prefixes``. The caller closes it."""
        if self.shared_session is None:
            return PrivateSession(client, ttl)
        return self.shared_session.share(*prefixes)

    def lane(self, concurrency: int = UNLIMITED) -> Lane:
        """Return the slots for one loop."""
        return (self.dispatcher or Dispatcher()).lane(concurrency)


STANDALONE = Host()
"""The host of a bare recipe: a private lease, and no limit but its own."""
