"""Warns when ``Lock(timeout=1).acquire()`` or ``DoubleBarrier(timeout=1).enter()`` waits for longer than that timeout.

The constructor's timeout applies only to a ``with`` block, whereas filelock also applies it to ``acquire()``. Existing
programs may rely on the unlimited wait, so the call keeps waiting.
"""

from __future__ import annotations

import asyncio

from recipes._base.loggers import get_logger
from recipes.locks.self_wait import WARNINGS_MAX, first_word

logger = get_logger(__name__)

_warned: set[tuple[str, str]] = set()
"""The method and the name's first word of each warning. A program may use a new name for each request."""


def schedule_warning(what: str, name: str, method: str, timeout: float) -> asyncio.TimerHandle:
    """Schedule the warning for a caller that has begun to wait in a queue. Cancel the timer when its wait ends."""
    return asyncio.get_running_loop().call_later(timeout, _warn_once, what, name, method, timeout)


def _warn_once(what: str, name: str, method: str, timeout: float) -> None:
    call = method, first_word(name)
    if call in _warned or len(_warned) >= WARNINGS_MAX:
        return
    _warned.add(call)
    logger.warning(
        "%s: %s() keeps waiting, because the constructor's timeout applies only to a with block; call "
        "%s(timeout=%g) to limit the wait, or omit the constructor's timeout to wait forever",
        what,
        method,
        method,
        timeout,
    )
