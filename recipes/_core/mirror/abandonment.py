"""The warning about an open view that nothing updates.

A view reports an outage from a timer on its event loop. That cannot work if the view has no loop or no client, so the
thread that reads such an *abandoned* view logs the warning. The view's age never makes it abandoned: an outage, a
suspended process and a blocked loop all leave it with a loop that updates it later.
"""

from __future__ import annotations

import logging
from enum import Enum
from typing import NamedTuple

from recipes.client.event_loops.background import is_process_exiting
from recipes.client.lease_clock import now

GRACE_SECONDS = 10.0
"""How long an abandoned view can be read without a warning.

A correct program may read its settings once more while it ends, or in a forked child before it starts its event loop.
"""


class Cause(Enum):
    """Why nothing updates a view. Each value also gives the remedy."""

    # One text covers both, because the end of an event loop also closes the connections of a service's client.
    ENDED = "its client was closed, or its event loop has ended; keep both running, or use recipes.sync"
    FORKED = "no event loop uses it in this forked process; pass its values to the process, or use recipes.sync"


class Abandonment(NamedTuple):
    """Why nothing updates a view, and since when that has been known."""

    cause: Cause
    since: float

    def is_due(self) -> bool:
        """Return whether a read of the view should log the warning."""
        # The library stops its own event loops at the exit, and the application's later exit hooks cannot prevent that.
        return now() - self.since >= GRACE_SECONDS and not is_process_exiting()

    def warn(self, logger: logging.Logger, subject: str) -> None:
        """Log the warning."""
        logger.warning("%s is read, but no longer updates: %s", subject, self.cause.value)
