"""``svc.limit``: rate limits per key."""

from __future__ import annotations

from datetime import timedelta

from recipes.primitives.rate_limiter.limit import Limit, OnOutage
from recipes.service.core import ServiceCore

CACHED_LIMITS = 1024
"""How many limits a service remembers. A program may compute their arguments, for example per customer."""


class LimitDeclarations(ServiceCore):
    """Declares limits."""

    def _limit(
        self, name: str, calls: int, per: float | timedelta, on_outage: OnOutage, timeout: float | timedelta | None
    ) -> Limit:
        """Return the same object for the same arguments, since it remembers the keys that were rejected."""
        limit = Limit(self._runtime.client, name, calls, per=per, on_outage=on_outage, timeout=timeout)
        arguments = (name, calls, per, on_outage, timeout)
        if len(self._limits) >= CACHED_LIMITS and arguments not in self._limits:
            self._limits.clear()  # atomic, as this runs on any thread
        return self._limits.setdefault(arguments, limit)
