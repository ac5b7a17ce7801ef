"""Cancellation-safe calls: they honour deadlines and clean up in the background.

An interrupted write can orphan a key or a lease, but a caller whose deadline has expired cannot wait for the cluster to
recover. So each recipe call runs in its own task:

- :func:`opening` wraps acquire, open and join; :func:`closing` wraps release, close and leave;
- ``timeout=``, ``asyncio.timeout``, cancellation and Ctrl-C take effect within :data:`CLEANUP_SECONDS`; otherwise
  closing takes at most the client's timeout;
- remaining cleanup continues in a background task until the client is closed
  (:mod:`recipes._runtime.event_loops.background_cleanup`); anything left after that expires with its lease.

A recipe's public method is ``return await opening(client, self._open())`` or ``await closing(client, self._close())``.
``_open`` and ``_close`` can ignore deadlines: writes go through :func:`~recipes.client.idempotent_writes.shielded`, and
``except`` and ``finally`` undo them, however long that takes. Calls may nest; each undoes its own part.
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
"""How long a cancelled call waits for its cleanup: one or two round trips to a healthy server."""

deadline_expired: ContextVar[bool] = ContextVar("recipes_hurried", default=False)
"""Whether the caller's deadline has expired although its task is not cancelled; see :func:`past_deadline`."""


@contextmanager
def past_deadline(expired: bool = True) -> Iterator[None]:
    """Mark the caller's deadline as expired, so that :func:`closing` waits at most :data:`CLEANUP_SECONDS`.

    Not needed in a task that is being cancelled.
    """
    token = deadline_expired.set(expired or deadline_expired.get())
    try:
        yield
    finally:
        deadline_expired.reset(token)


def is_past_deadline() -> bool:
    """Return whether the caller was cancelled or its deadline has expired."""
    caller = asyncio.current_task()
    return deadline_expired.get() or (caller is not None and caller.cancelling() > 0)


async def opening(
    client: Client, work: Coroutine[Any, Any, T], undo: Callable[[T], Coroutine[Any, Any, object]] | None = None
) -> T:
    """Run ``work``, which acquires or opens a resource, while honouring the caller's deadline.

    Without cancellation this is ``await work``. A cancellation (``asyncio.timeout``, Ctrl-C) is forwarded to ``work``,
    which undoes its effects with no deadline. The caller waits at most :data:`CLEANUP_SECONDS`, which is enough for a
    healthy cluster. The rest continues in the background while the client is open.

    Args:
        client: The client that owns the background cleanup.
        work: The operation. It must clean up after itself when cancelled.
        undo: Undoes a result that was never delivered because of the cancellation.
    """
    task = _start(work, "recipes-opening")
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError:
        await _leave(client, _start(_undo(task, undo), "recipes-undoing"))
        raise
    return task.result()


async def _undo(task: asyncio.Task[T], undo: Callable[[T], Coroutine[Any, Any, object]] | None) -> None:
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
    """Run ``work``, which releases or closes a resource, to completion without blocking the caller indefinitely.

    The caller waits up to the client's timeout, or :data:`CLEANUP_SECONDS` if it is being cancelled. The rest continues
    in the background while the client is open.

    Args:
        client: The client that owns the background cleanup.
        work: The operation. It is not cancelled with the caller.
        seconds: The remainder of the client's timeout, if the caller has used part of it.

    Returns:
        The result of ``work``, or None if it continues in the background or can no longer start.
    """
    caller = asyncio.current_task()
    is_cancelled = caller is not None and caller.cancelling() > 0
    if is_cancelled and caller in client._core.unfinished:
        # The caller is a cleanup task that was cancelled because the client or the loop is shutting down, so start no
        # new work.
        work.close()
        return None
    # Break a reference cycle. A cancelled task refers to this frame, and would keep the callers' frames alive too.
    del caller
    task = _start(work, "recipes-closing")
    if seconds is None:
        seconds = client._core.config.timeout_seconds
    try:
        await asyncio.wait({task}, timeout=CLEANUP_SECONDS if is_past_deadline() else seconds)
    except asyncio.CancelledError:
        await _leave(client, task)
        raise
    if task.done():
        return task.result()
    client._core.unfinished.adopt(task)
    return None


async def wait_for_cleanup(client: Client) -> bool:
    """Wait up to the client's timeout for the cleanup that continues in the background; return whether it ended."""
    try:
        async with asyncio.timeout(client._core.config.timeout_seconds):
            await client._core.unfinished.wait()
    except TimeoutError:
        return False
    return True


async def _leave(client: Client, task: asyncio.Task[Any]) -> None:
    """Wait briefly for a task, then hand it to the client. A second cancellation hands it over immediately."""
    try:
        await asyncio.wait({task}, timeout=CLEANUP_SECONDS)
    finally:
        # `adopt` also logs the task's exception, if it raises one.
        client._core.unfinished.adopt(task)


def _start(work: Coroutine[Any, Any, T], kind: str) -> asyncio.Task[T]:
    return asyncio.get_running_loop().create_task(work, name=f"{kind} {getattr(work, '__qualname__', '')}")
