"""What happens when the async holder of a service's lock is cancelled.

A cancelled task may leave a thread behind, as ``sync_to_async`` and ``asyncio.to_thread`` do. The library cannot see
every such thread. So either the function is shielded and finishes under its lock, or the release is reported.

``asyncio.run`` ends by cancelling every task, including that of a shielded function. Its lock then stays until the
calls that it has passed to an executor or to AnyIO's threads have returned.

Any other thread continues without the lock. The shield has these limits too:

- A call that is still waiting for the lock is cancelled immediately.
- A handler that outlasts its ``timeout`` or the drain period may be retried, even if it then finishes.
- The function runs in a task of its own. It reenters its caller's ``svc.lock`` and ``@svc.locked`` locks, but not a
  ``Lock(reentrant=True)``, and its caller does not see the context variables that it sets.

A handler's timeout causes the warning too, because the library cannot tell whether a thread is involved. While the
service stops, it warns only if it finds an executor call. The lock classes, such as ``Lock``, are released in the same
way, but log no warning.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from recipes._base.loggers import get_logger
from recipes.locks.fencing import Held
from recipes.locks.self_wait import WARNINGS_MAX, first_word
from recipes.service.declarations.executor_calls import IsRunning, all_returned, running_calls
from recipes.service.handlers.handler_scope import HandlerScope, is_handler_of
from recipes.service.handlers.nested_locks import runs_under, with_callers_locks

logger = get_logger("recipes.locks.cancellation")

_DEFERRED_IN = "_recipes_deferred_in"
"""An attribute of a cancellation that has waited for a shielded function: the ``id`` of the task that it cancels."""

_warned: set[str] = set()
"""The declarations whose release by a cancellation was reported."""


async def run_shielded(function: Callable[[], Awaitable[object]], held: Held, service: object, label: str) -> object:
    """Await a function, and defer the caller's cancellation until it ends. Only the loss of ``held`` cancels it.

    The function needs a task of its own, so that the timeouts and task groups inside it can still cancel their blocks.
    """
    is_handler = is_handler_of(service)
    system_exit: SystemExit | None = None

    async def run() -> object:
        nonlocal system_exit
        try:
            with HandlerScope(service, asyncio.current_task()) if is_handler else nullcontext():
                return await function()
        except SystemExit as error:  # A task that raised it would stop the loop before the caller could handle it.
            system_exit = error
            return None

    task = asyncio.create_task(with_callers_locks(run()), name=label)
    cancellation = await _outlast(task, held, None)
    calls = _calls_under(held) if task.cancelled() and not held.lost.is_set() else []
    if calls:
        cancellation = await _outlast(all_returned(calls), held, cancellation)
    if system_exit is not None:
        raise system_exit
    if cancellation is None:
        return task.result()
    if task.cancelled() and not calls:  # It may have left a thread behind that no known pool manages.
        raise cancellation
    if not task.cancelled() and (failure := task.exception()) is not None:
        logger.error("%s failed after its caller was cancelled", label, exc_info=failure)
    setattr(cancellation, _DEFERRED_IN, id(asyncio.current_task()))
    raise cancellation


async def _outlast(
    work: asyncio.Future[Any], held: Held, cancellation: asyncio.CancelledError | None
) -> asyncio.CancelledError | None:
    """Wait for ``work``, and return the caller's latest cancellation. Only the loss of ``held`` cancels ``work``."""
    is_lost = False
    while not work.done():
        try:
            with nullcontext() if cancellation is None else _anyio_shield():
                await asyncio.wait({work})
        except asyncio.CancelledError as error:
            cancellation = error
            if not is_lost and held.lost.is_set():
                is_lost = True
                work.cancel()
    return cancellation


def _calls_under(held: object) -> list[IsRunning]:
    """Return the calls that thread pools may be running for the holder of a lock."""
    return running_calls(partial(runs_under, held))


def _anyio_shield() -> AbstractContextManager[object]:
    """Keep AnyIO, which Starlette uses, from repeating its cancellation in a busy loop."""
    anyio = sys.modules.get("anyio")
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)


def warn_of_release(
    cancellation: BaseException | None, held: Held, name: str, declaration: str | None, *, shields: bool, is_stop: bool
) -> None:
    """Warn, once per declaration, that the cancellation of the current task is about to release a lock."""
    task = asyncio.current_task()
    is_from_outside = task is not None and task.cancelling() > 0
    has_work_ended = getattr(cancellation, _DEFERRED_IN, None) == id(task)
    if not is_from_outside or has_work_ended:
        return
    declaration = declaration or first_word(name)
    if declaration in _warned or len(_warned) >= WARNINGS_MAX:
        return
    if is_stop and not _calls_under(held):  # A normal stop cancels every leader.
        return
    _warned.add(declaration)
    logger.warning(
        "a cancellation is releasing lock %r; the library cannot tell whether its holder has passed work to a thread, "
        "which would continue without the lock; if so, take the lock in the plain function that runs on that thread%s",
        name,
        "" if shields else ", or use @svc.locked(..., shield=True)",
    )
