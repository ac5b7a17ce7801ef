"""What the aiohttp middleware needs and aiohttp does not publish.

If aiohttp drops one of these, calls still work and still fail over. Some timeouts then stop counting toward ejection,
and aiohttp's own retry adds attempts to idempotent calls.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aiohttp import ClientRequest
    from aiohttp.helpers import BaseTimerContext

TIMER = "_timer"
"""The attribute of a request that holds the timer of ``total``."""

FREE_CONNECTIONS = "_available_connections"
"""The method of a connector that counts its free slots. Only a ``TraceConfig``, which middleware cannot add, learns
of a full pool otherwise."""


def timer_of(request: ClientRequest) -> BaseTimerContext | None:
    """Return the timer of ``total``. It is also all that the requests of one call share."""
    timer: BaseTimerContext | None = getattr(request, TIMER, None)
    return timer if hasattr(timer, "assert_timeout") else None


def has_expired(request: ClientRequest) -> bool:
    """Return whether ``total`` is known to have expired."""
    timer = timer_of(request)
    try:
        if timer is not None:
            timer.assert_timeout()
    except TimeoutError:
        return True
    return False


def has_free_connection(request: ClientRequest) -> bool:
    """Return whether the request is known not to have to wait for the pool."""
    count = getattr(request.session.connector, FREE_CONNECTIONS, None)
    return count is not None and count(request.connection_key) > 0
