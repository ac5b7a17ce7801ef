"""Control over the running event loop: its clock, and the tasks that a test leaves behind."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.waiting import run_ready_tasks


class Clock:
    """A replacement for the loop's clock, which advances only when a test says so."""

    def __init__(self) -> None:
        self.now = 1024.0

    async def advance(self, seconds: float) -> None:
        """Let time pass, and run what becomes due."""
        await run_ready_tasks()
        self.now += seconds
        await run_ready_tasks()


@contextmanager
def no_task_left() -> Iterator[None]:
    """Check that the tasks that a block starts have ended with it."""
    before = asyncio.all_tasks()
    yield
    assert not tasks_since(before)


def tasks_since(before: set[asyncio.Task[object]]) -> set[asyncio.Task[object]]:
    """Return the running tasks that are not among the earlier ones, except the one for a client's watch stream."""
    return {task for task in asyncio.all_tasks() - before if task.get_name() != "recipes-watch"}
