"""Reports a write of an async service that was called on a plain thread, and never awaited.

A plain endpoint cannot await, so it seems to succeed although nothing was sent. Python's own warning is easy to miss,
is shown once per line of code, and does not say what to do instead.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Coroutine
from functools import partial, update_wrapper
from typing import Any, TypeVar, cast

from recipes._base.loggers import get_logger
from recipes.client.event_loops.loop_bypass import running_loop

logger = get_logger("recipes.service.unawaited")

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])


def reported_if_dropped(coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Return a coroutine that logs an error if it is dropped without having run. On an event loop, do nothing."""
    if running_loop() is not None:
        return coroutine

    async def run() -> T:
        finalizer.detach()
        return await coroutine

    outer = run()
    outer.__qualname__ = coroutine.__qualname__  # type: ignore[attr-defined]
    finalizer = weakref.finalize(outer, _report, coroutine)
    return outer


def _report(coroutine: Coroutine[Any, Any, object]) -> None:
    coroutine.close()
    logger.error(
        "%s() was called in a plain function and never awaited, so nothing was sent: pass its result to "
        "svc.from_thread(), or make the caller async and await it",
        coroutine.__qualname__,  # type: ignore[attr-defined]
    )


class _ThreadMethod(partial[Any]):
    """A bound method. As a ``partial`` of an ``async def``, it still counts as a coroutine function for frameworks."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return reported_if_dropped(super().__call__(*args, **kwargs))


class _Descriptor:
    def __init__(self, function: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        self._function = function
        update_wrapper(self, function)  # type: ignore[arg-type]

    def __get__(self, instance: object, owner: type | None = None) -> object:
        method = self._function.__get__(instance, owner)
        if instance is None or running_loop() is not None:
            return method
        return update_wrapper(_ThreadMethod(method), method)


def must_be_awaited(method: F) -> F:
    """Apply :func:`reported_if_dropped` to the results of an ``async def`` method."""
    return cast(F, _Descriptor(method))
