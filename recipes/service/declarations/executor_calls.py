"""Finds the calls that thread pools are running for an event loop, such as those of ``asyncio.to_thread``.

Cancelling a task does not stop such a call, and asyncio then keeps no reference to it. The executors have no list of
their running calls either, so the garbage collector is asked. That takes about 30 ms for each million objects, so
it happens only at a shutdown, and the tasks that are cancelled together share one search.
AnyIO's threads, which FastAPI uses, are asked one by one. Any other thread is not found.

A call belongs to the context that it runs in. A bare ``run_in_executor`` passes none, but the callbacks of its asyncio
future have the context of the code that made the call. Cancelling that future discards them. Such a call could then
be any task's, so it is always reported: waiting too long is safer than releasing a lock too early.
"""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from concurrent.futures.thread import _WorkItem
from contextvars import Context
from functools import partial
from types import BuiltinMethodType
from typing import Any, TypeAlias

from recipes._core.blocking.pooled_caller import context_of_call

IsRunning: TypeAlias = Callable[[], bool]
"""Stands for a call on a thread, and returns whether that is still running."""

POLL_SECONDS = 0.01
"""Polling is needed because AnyIO does not report the end of a call whose task was cancelled."""

_found: dict[asyncio.AbstractEventLoop, list[_WorkItem[Any]]] = {}
"""The result of each loop's search, until that loop's next iteration."""


def running_calls(is_wanted: Callable[[Context], bool]) -> list[IsRunning]:
    """Return the running loop's calls on threads whose context is wanted or unknown."""
    loop = asyncio.get_running_loop()
    calls: list[IsRunning] = []
    for item in _work_items(loop):
        future = getattr(item, "future", None)  # Another thread may still be creating the item.
        if future is not None and future.running() and (chained := _chained_to(future, loop)):
            contexts = list(_contexts_in(tuple(vars(item).values()))) or _contexts_of_callbacks(chained)
            if not contexts or any(map(is_wanted, contexts)):
                calls.append(future.running)
    for thread in threading.enumerate():
        if (context := context_of_call(thread)) is not None and is_wanted(context):
            calls.append(partial(_runs_in, thread, context))
    return calls


def all_returned(calls: list[IsRunning]) -> asyncio.Future[None]:
    """Return a future that is done once the calls have returned. Unlike a task, it outlasts a loop's shutdown."""
    loop = asyncio.get_running_loop()
    returned: asyncio.Future[None] = loop.create_future()

    def poll() -> None:
        if returned.cancelled():
            return
        if any(is_running() for is_running in calls):
            loop.call_later(POLL_SECONDS, poll)
        else:
            returned.set_result(None)

    poll()
    return returned


def _runs_in(thread: threading.Thread, context: Context) -> bool:
    return context_of_call(thread) is context


def _work_items(loop: asyncio.AbstractEventLoop) -> list[_WorkItem[Any]]:
    if loop not in _found:
        _found[loop] = [item for item in gc.get_referrers(_WorkItem) if type(item) is _WorkItem]
        loop.call_soon(_found.pop, loop)
    return _found[loop]


def _chained_to(future: Future[Any], loop: asyncio.AbstractEventLoop) -> list[asyncio.Future[Any]]:
    """Return the futures of this loop that ``asyncio.wrap_future`` has chained to an executor's future."""
    callbacks = future._done_callbacks  # type: ignore[attr-defined]
    chained = [callback for callback in callbacks if getattr(callback, "__module__", None) == "asyncio.futures"]
    captured = [cell.cell_contents for callback in chained for cell in callback.__closure__ or ()]
    return [value for value in captured if asyncio.isfuture(value) and value.get_loop() is loop]


def _contexts_of_callbacks(futures: list[asyncio.Future[Any]]) -> list[Context]:
    """Return the contexts that created these futures or wait for them, or nothing if one future's are unknown."""
    callbacks = [getattr(future, "_callbacks", None) or () for future in futures]
    return [context for pairs in callbacks for _, context in pairs] if all(callbacks) else []


def _contexts_in(value: object) -> Iterator[Context]:
    """Yield the context of each ``context.run`` in a function and its arguments."""
    if type(value) is BuiltinMethodType and isinstance(value.__self__, Context):
        yield value.__self__
    elif type(value) is partial:
        yield from _contexts_in((value.func, *value.args))
    elif type(value) is tuple:
        for item in value:
            yield from _contexts_in(item)
