"""Lets one async test drive the async or the blocking API."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

import recipes
from recipes import sync

both_apis = pytest.mark.parametrize("api", [recipes, sync], ids=["async", "blocking"])


async def result(value: Any) -> Any:
    """Return a call's result, awaited if necessary."""
    return await value if inspect.iscoroutine(value) else value


@asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    """Enter either kind of context manager. The loop keeps running, because it may serve a proxy."""
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
        return
    value = await asyncio.to_thread(manager.__enter__)
    try:
        yield value
    finally:
        await asyncio.to_thread(manager.__exit__, None, None, None)
