"""Cancels the library's remaining tasks when the application's loop shuts down, even if the client was not closed.

``asyncio.run`` cancels every task once. A task started during that cleanup, to release or resync something, stays
pending and is logged with a traceback after the program's own error. ``asyncio.run`` then closes asynchronous
generators, which is the only shutdown notification a loop provides, so one generator serves as the hook.

The same hook closes the connections that the library opened on its own (:func:`close_with_loop`).
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from contextvars import Context
from typing import Protocol
from weakref import WeakSet, WeakValueDictionary, ref

from recipes._runtime.event_loops.background_cleanup import CUT_OFF

CLEANUP_ROUNDS = 5
"""How many times remaining tasks are cancelled when a loop shuts down."""

ROUND_SECONDS_MAX = 0.2
"""How long cancelled tasks may take to finish before they are cancelled again."""

_sweepers: WeakValueDictionary[asyncio.AbstractEventLoop, AsyncGenerator[None]] = WeakValueDictionary()
_swept: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class LoopBound(Protocol):
    """Something that binds itself to the first event loop that uses it."""

    @property
    def open_on(self) -> asyncio.AbstractEventLoop | None: ...

    async def close(self) -> None: ...


# This is a plain set of weak references, because a WeakSet must not be changed by other threads during iteration.
_closed_with_loop: set[ref[LoopBound]] = set()


def close_with_loop(thing: LoopBound) -> None:
    """Close ``thing`` when the loop that it is open on shuts down. Keeps only a weak reference."""
    _closed_with_loop.add(ref(thing, _closed_with_loop.discard))


async def close_bound() -> None:
    """Close what was passed to :func:`close_with_loop` and is open on the running loop."""
    loop = asyncio.get_running_loop()
    things = [reference() for reference in list(_closed_with_loop)]
    await asyncio.gather(*(thing.close() for thing in things if thing is not None and thing.open_on is loop))


def start_later(seconds: float, start: Callable[[], None]) -> asyncio.TimerHandle:
    """Set a timer for a function that starts a task or a watch, in an empty context.

    It does nothing once the loop has been swept. The loop runs on while ``asyncio.run`` waits for its thread pool.
    """
    loop = asyncio.get_running_loop()

    def start_unless_swept() -> None:
        if loop not in _swept:
            start()

    return loop.call_later(seconds, start_unless_swept, context=Context())


def sweep_at_end(loop: asyncio.AbstractEventLoop) -> object:
    """Cancel the library's tasks when the running loop shuts down. The caller must keep the returned object alive."""
    sweeper = _sweepers.get(loop)
    if sweeper is None:
        sweeper = _sweeper()
        _sweepers[loop] = sweeper
        hooks = sys.get_asyncgen_hooks()
        # Give the generator a finalizer that does nothing, so that its garbage collection is not mistaken for the
        # loop's shutdown.
        sys.set_asyncgen_hooks(finalizer=lambda _: None)
        try:
            with suppress(StopIteration):
                sweeper.asend(None).send(None)
        finally:
            sys.set_asyncgen_hooks(*hooks)
    return sweeper


async def _sweeper() -> AsyncGenerator[None]:
    try:
        yield
    finally:
        await _sweep()


async def _sweep() -> None:
    this = asyncio.current_task()
    assert this is not None
    # Other generators are being closed concurrently, and may need the client to release their resources.
    if closing := [task for task in asyncio.all_tasks() - {this} if type(task.get_coro()) is type(this.get_coro())]:
        await asyncio.wait(closing)
    _swept.add(asyncio.get_running_loop())
    await close_bound()
    for _ in range(CLEANUP_ROUNDS):
        tasks = list(filter(_is_ours, asyncio.all_tasks()))
        if not tasks:
            return
        for task in tasks:
            task.cancel(CUT_OFF)
        await asyncio.wait(tasks, timeout=ROUND_SECONDS_MAX)


def _is_ours(task: asyncio.Task[object]) -> bool:
    frame = getattr(task.get_coro(), "cr_frame", None)
    return frame is not None and str(frame.f_globals.get("__name__")).startswith("recipes.")
