"""Cancellation-safe startup of a blocking resource from a coroutine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from recipes.client.idempotent_writes import shielded

T = TypeVar("T")


async def start_in_thread(start: Callable[[], T], stop: Callable[[], None]) -> T:
    """Run ``start`` in a thread and return its result. If cancelled, wait for it to finish and then call ``stop``."""
    try:
        return await shielded(asyncio.to_thread(start))
    except asyncio.CancelledError:
        await shielded(asyncio.to_thread(stop))
        raise
