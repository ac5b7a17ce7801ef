"""Lets a blocking call start on the calling thread, and move to the background loop only if it has to.

Handing a call to the loop and back costs more than a request to a nearby server. So ``recipes.sync`` runs the
coroutines of key-value calls and locks itself, outside any event loop, until they finish or await :func:`to_loop`. An
uncontended lock never gets that far. Retries, waiting and cleanup always run on the loop.

Code that may run before :func:`to_loop` follows three rules:

- It shares state only through single atomic operations, and takes no lock: a signal handler may call the recipes.
- Any line may raise, because of a signal handler. The code registers one repair (:func:`on_error`) before it changes
  anything, and lets every exception propagate without awaiting.
- The coroutine may be closed or cancelled at :func:`to_loop`. The repair covers that too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import Context
from types import coroutine
from typing import Any, TypeAlias, TypeVar

from recipes.client.background import post
from recipes.client.forking import after_fork_in_child

T = TypeVar("T")

Repair: TypeAlias = Callable[[], Coroutine[Any, Any, object]]

WAIT_SECONDS = 0.1
"""How long the calling thread waits for a response or a connection before the loop takes over."""

DEFER_SECONDS = 0.05
"""The longest delay of a deferred callback."""

running_loop = asyncio._get_running_loop
"""Returns the running loop, or None."""


def on_calling_thread() -> bool:
    """Return whether the current coroutine is run by a blocking caller instead of an event loop."""
    return running_loop() is None


@coroutine
def to_loop() -> Generator[None, None, None]:
    """Continue on the background loop. Does nothing on a loop."""
    if running_loop() is None:
        yield


@coroutine
def on_error(repair: Repair) -> Generator[Repair, None, None]:
    """Have the blocking caller run ``repair()`` on the loop if the call raises. It must be correct at any point."""
    yield repair


@coroutine
def resume(work: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
    """Await a coroutine that may already have run up to :func:`to_loop`."""
    return (yield from work)  # type: ignore[no-any-return]


class _Deferred:
    """Callbacks for the background loop that are usually withdrawn first. They share one timer and one wakeup."""

    def __init__(self) -> None:
        self._reset()
        after_fork_in_child(self._reset)

    def _reset(self) -> None:
        self._callbacks: dict[object, Callable[[], None]] = {}
        self._armed = False

    def add(self, key: object, callback: Callable[[], None]) -> None:
        """Call ``callback()`` on the loop within :data:`DEFER_SECONDS`."""
        self._callbacks[key] = callback
        if not self._armed:
            post(_Deferred._arm, self)

    def withdraw(self, key: object) -> bool:
        """Remove a callback, and return whether it was still pending. If so, it never runs."""
        return self._callbacks.pop(key, None) is not None

    def _arm(self) -> None:
        if not self._armed:
            self._armed = True
            asyncio.get_running_loop().call_later(DEFER_SECONDS, self._run, context=Context())

    def _run(self) -> None:
        self._armed = False
        with suppress(KeyError):
            while True:
                self._callbacks.popitem()[1]()


deferred = _Deferred()
