"""``@svc.locked(..., shield=True)``: a function that finishes under its lock, although its caller is cancelled.

``asyncio.run`` ends by cancelling every task, including that of a shielded function. If that function is waiting for a
call in an executor or on one of AnyIO's threads, its lock stays held until that call returns. Any other thread that the
function has started continues without the lock.

The shield has these limits too:

- A call that is still waiting for the lock is cancelled immediately.
- A handler that outlasts its ``timeout`` or the drain period may be retried, even if it then finishes.
- The function runs in a task of its own. It reenters its caller's ``svc.lock`` and ``@svc.locked`` locks, but not a
  ``Lock(reentrant=True)``, and its caller does not see the context variables that it sets.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from recipes._runtime.loggers import get_logger
from recipes.locks.executor_calls import IsRunning, all_returned, running_calls
from recipes.locks.fencing import Held
from recipes.service.handlers.handler_scope import HandlerScope, is_handler_of
from recipes.service.locks.service_lock import runs_under, with_callers_locks

logger = get_logger("recipes.locks.cancellation")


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
        except SystemExit as error:
            # Save the SystemExit for the caller. If the task raised it, the event loop would stop before the caller
            # could handle it.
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
    if not task.cancelled() and (failure := task.exception()) is not None:
        logger.error("%s failed after its caller was cancelled", label, exc_info=failure)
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
