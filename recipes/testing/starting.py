"""Starting what blocks from a coroutine, such that a start that is cancelled leaves nothing behind."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from recipes.client.idempotent_writes import shielded

T = TypeVar("T")


async def start_in_thread(start: Callable[[], T], stop: Callable[[], None]) -> T:
    """Call ``start`` in a thread and return what it returns; when cancelled meanwhile, ``stop`` what it has started."""
    try:
        return await shielded(asyncio.to_thread(start))
    except asyncio.CancelledError:
        await shielded(asyncio.to_thread(stop))
        raise
