"""Waiting for a state that announces itself to nobody, by looking again and again.

The deadline only ends a test that would hang. It says nothing about how fast anything is, and is long enough for a
machine that gives a process no time for seconds. The last look comes after the deadline.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable

SECONDS_MAX = 60.0

POLL_SECONDS = 0.005
REQUEST_POLL_SECONDS_MAX = 0.05
REQUEST_POLL_GROWTH = 1.2
"""A condition that is awaited usually sends requests. Every 5 ms, those would keep the client and the server busy."""

ITERATIONS = 40
"""More loop iterations than any chain of tasks needs that waits for neither I/O nor a timer."""


def until(
    condition: Callable[[], object], what: str | Callable[[], str] = "it never came true", seconds: float | None = None
) -> None:
    """Block until ``condition`` returns something true; ``what`` is the text of the failure, or returns it."""
    deadline = time.monotonic() + (seconds or SECONDS_MAX)
    while True:
        is_last = time.monotonic() > deadline
        if condition():
            return
        if is_last:
            raise AssertionError(what() if callable(what) else what)
        time.sleep(0.05)


async def eventually(condition: Callable[[], object]) -> None:
    """Let the loop run until ``condition`` returns something true. What it returns is awaited, if it can be."""
    deadline = time.monotonic() + SECONDS_MAX
    interval = POLL_SECONDS
    while True:
        is_last = time.monotonic() > deadline
        found = condition()
        if inspect.isawaitable(found):
            found = await found
            interval = min(interval * REQUEST_POLL_GROWTH, REQUEST_POLL_SECONDS_MAX)
        if found:
            return
        if is_last:
            raise AssertionError("it never came true")
        await asyncio.sleep(interval)


async def run_ready_tasks() -> None:
    """Run the loop until every task waits for I/O, a timer or the test."""
    for _ in range(ITERATIONS):
        await asyncio.sleep(0)
