"""What happens when the async holder of a service's lock is cancelled.

A cancelled task may leave a thread behind, as ``sync_to_async`` and ``asyncio.to_thread`` do. The library cannot see
that thread. So either the function is shielded and finishes under its lock, or the release is reported.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext

from recipes._base.loggers import get_logger
from recipes.locks.fencing import Held
from recipes.service.handlers.handler_scope import HandlerScope, is_handler_of
from recipes.service.handlers.nested_locks import with_callers_locks

logger = get_logger("recipes.locks.cancellation")

_DEFERRED_IN = "_recipes_deferred_in"
"""An attribute of a cancellation that has waited for a shielded function: the ``id`` of the task that it cancels."""

WARNINGS_MAX = 256
"""Bounds the warnings of a program whose lock names begin with a value."""

_warned: set[str] = set()
"""The declarations whose release by a cancellation was reported."""


async def run_shielded(function: Callable[[], Awaitable[object]], held: Held, service: object, label: str) -> object:
    """Await a function, and defer the caller's cancellation until it ends. Only the loss of ``held`` cancels it.

    The function needs a task of its own, so that the timeouts and task groups inside it can still cancel their blocks.
    """
    is_handler = is_handler_of(service)

    async def run() -> object:
        with HandlerScope(service, asyncio.current_task()) if is_handler else nullcontext():
            return await function()

    task = asyncio.create_task(with_callers_locks(run()), name=label)
    cancellation: asyncio.CancelledError | None = None
    is_lost = False
    while not task.done():
        try:
            with nullcontext() if cancellation is None else _anyio_shield():
                await asyncio.wait({task})
        except asyncio.CancelledError as error:
            cancellation = error
            if not is_lost and held.lost.is_set():
                is_lost = True
                task.cancel()
    if cancellation is None:
        return task.result()
    if not task.cancelled() and (failure := task.exception()) is not None:
        logger.error("%s failed after its caller was cancelled", label, exc_info=failure)
    setattr(cancellation, _DEFERRED_IN, id(asyncio.current_task()))
    raise cancellation


def _anyio_shield() -> AbstractContextManager[object]:
    """Keep AnyIO, which Starlette uses, from repeating its cancellation in a busy loop."""
    anyio = sys.modules.get("anyio")
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)


def warn_of_release(cancellation: BaseException | None, declaration: str | None, name: str) -> None:
    """Warn, once per declaration, that the cancellation of the current task is about to release a lock."""
    task = asyncio.current_task()
    is_from_outside = task is not None and task.cancelling() > 0
    has_work_ended = getattr(cancellation, _DEFERRED_IN, None) == id(task)
    if not is_from_outside or has_work_ended:
        return
    if declaration is None:  # An f-string gives each call another name, so the first word stands for all of them.
        declaration = re.split(r"[\W\d_]", name)[0]
    if declaration in _warned or len(_warned) >= WARNINGS_MAX:
        return
    _warned.add(declaration)
    logger.warning(
        "a cancellation is releasing lock %r, so any work that its holder has passed to a thread continues without "
        "the lock; take the lock in the plain function that runs on that thread, or use @svc.locked(..., shield=True)",
        name,
    )
