"""Runs a function on the blocking API's event loop, or keeps that loop busy."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from recipes._runtime.event_loops.background import background_loop
from recipes._runtime.event_loops.cross_thread import run_blocking
from tests.support.waiting import SECONDS_MAX

SECONDS = 30


def call_on(loop, function):
    async def call():
        function()

    run_blocking(call(), loop, SECONDS_MAX)


@contextmanager
def blocked_loop() -> Iterator[None]:
    blocked, released, expired = threading.Event(), threading.Event(), threading.Event()

    def block() -> None:
        blocked.set()
        if not released.wait(SECONDS):
            expired.set()

    background_loop().call_soon_threadsafe(block)
    try:
        assert blocked.wait(SECONDS)
        yield
    finally:
        released.set()
    assert not expired.is_set(), "a read waited for the loop"
