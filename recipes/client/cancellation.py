"""Calls that keep every limit of time, and nevertheless leave nothing behind.

A write that is given up half-way leaves a key or a lease of which nobody knows; a caller whose time has passed cannot
wait until the servers are back. So what a call of the recipes does runs in a task of its own:

- :func:`opening` for what acquires, opens or joins, :func:`closing` for what releases, closes or leaves;
- ``timeout=``, ``asyncio.timeout``, a cancellation and Ctrl-C take effect within :data:`CLEANUP_SECONDS`; without any
  of them closing takes no longer than the client's timeout;
- what is not undone by then is undone in the background, by a task that ends with the client
  (:mod:`recipes.client.background_cleanup`); what even that cannot undo ends with the ttl of its lease.

The public method of a recipe is ``return await opening(client, self._open())`` or ``await closing(client,
self._close())``. Within ``_open`` and ``_close`` there is no hurry: steps that write run through
:func:`~recipes.client.idempotent_writes.shielded`, and ``except`` and ``finally`` undo what was done, however long that
takes. Both may be used within each other: each call undoes its own part.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

from recipes.client.client import Client

T = TypeVar("T")

CLEANUP_SECONDS = 0.3
"""How long a cancelled call waits until it has left nothing behind: a round trip or two of servers that answer."""

hurried: ContextVar[bool] = ContextVar("recipes_hurried", default=False)
"""Whether the caller's time has passed, where its task does not show that; see :func:`in_a_hurry`."""


@contextmanager
def in_a_hurry(hurry: bool = True) -> Iterator[None]:
    """Have :func:`closing` wait no longer than :data:`CLEANUP_SECONDS` in the body: the caller's time has passed.

    A task that is being cancelled needs no such hint.
    """
    token = hurried.set(hurry or hurried.get())
    try:
        yield
    finally:
        hurried.reset(token)


def is_hurried() -> bool:
    """Return whether the caller's time has passed."""
    caller = asyncio.current_task()
    return hurried.get() or (caller is not None and caller.cancelling() > 0)


async def opening(
    client: Client, work: Coroutine[Any, Any, T], undo: Callable[[T], Coroutine[Any, Any, object]] | None = None
) -> T:
    """Run ``work``, which acquires or opens something, so that a limit on the caller's time is kept.

    Without a cancellation this is ``await work``. A cancellation (``asyncio.timeout``, Ctrl-C) is passed on to
    ``work``, which undoes what it did as if there were no hurry. The caller waits for that :data:`CLEANUP_SECONDS` at
    most, which is enough while the servers answer; the rest goes on in the background, as long as the client is open.

    Args:
        client: Whose work it is.
        work: What to do; a cancellation ends it with nothing left behind.
        undo: Takes back a result that came at the moment of the cancellation, so that nobody got it.
    """
    task = _start(work, "recipes-opening")
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError:
        await _leave(client, _start(_take_back(task, undo), "recipes-undoing"))
        raise
    return task.result()


async def _take_back(task: asyncio.Task[T], undo: Callable[[T], Coroutine[Any, Any, object]] | None) -> None:
    if not task.cancelling():
        task.cancel()
    while not task.done():
        try:
            await asyncio.wait({task})
        except asyncio.CancelledError as error:
            task.cancel(*error.args)
    if not task.cancelled() and task.exception() is None and undo is not None:
        await undo(task.result())


async def closing(client: Client, work: Coroutine[Any, Any, T], *, seconds: float | None = None) -> T | None:
    """Run ``work``, which gives up or closes something, to its end, but do not keep the caller waiting for ever.

    The caller waits for as long as the client's timeout; if it is being cancelled, :data:`CLEANUP_SECONDS`. What is not
    done then goes on in the background, as long as the client is open.

    Args:
        client: Whose work it is.
        work: What to do. It is not cancelled with the caller.
        seconds: What is left of the client's timeout, if the caller has used some of it.

    Returns:
        The result of ``work``; None when it goes on in the background, or cannot begin any more.
    """
    caller = asyncio.current_task()
    is_cancelled = caller is not None and caller.cancelling() > 0
    if is_cancelled and caller in client._core.unfinished:
        work.close()  # the client or the loop ends: nothing new is begun
        return None
    task = _start(work, "recipes-closing")
    if seconds is None:
        seconds = client._core.config.timeout_seconds
    try:
        await asyncio.wait({task}, timeout=CLEANUP_SECONDS if is_hurried() else seconds)
    except asyncio.CancelledError:
        await _leave(client, task)
        raise
    if task.done():
        return task.result()
    client._core.unfinished.adopt(task)
    return None


async def _leave(client: Client, task: asyncio.Task[Any]) -> None:
    """Give a task a moment to end, then leave it to the client; at once if the caller is cancelled again."""
    try:
        await asyncio.wait({task}, timeout=CLEANUP_SECONDS)
    finally:
        client._core.unfinished.adopt(task)  # reports a failure too


def _start(work: Coroutine[Any, Any, T], kind: str) -> asyncio.Task[T]:
    return asyncio.get_running_loop().create_task(work, name=f"{kind} {getattr(work, '__qualname__', '')}")
