"""Detects a call that has returned without running the function's code. Other decorators can hide a function's kind."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from typing import Any, TypeAlias, TypeGuard

from recipes._runtime.callables import deferred_kind
from recipes.service.handlers.declaration_record import layers_of

AnyFuture: TypeAlias = asyncio.Future[Any] | concurrent.futures.Future[Any]


def hides_coroutine(function: object) -> bool:
    """Return whether a function wraps a coroutine function."""
    return any(map(inspect.iscoroutinefunction, layers_of(function)[1:]))


def hides_generator(function: object) -> bool:
    """Return whether a function wraps a generator function, plain or async."""
    wrapped = layers_of(function)[1:]
    return any(inspect.isgeneratorfunction(layer) or inspect.isasyncgenfunction(layer) for layer in wrapped)


def is_pending(result: object) -> TypeGuard[AnyFuture]:
    """Return whether a result is a future that is not done."""
    return isinstance(result, asyncio.Future | concurrent.futures.Future) and not result.done()


def runs_hidden_code(future: AnyFuture, function: object, *, is_async: bool) -> bool:
    """Return whether the future that a wrapper has returned stands for the generator or coroutine that it wraps."""
    if hides_generator(function):
        return True
    if not is_async:
        return hides_coroutine(function)
    # For an async wrapper, return True only if the future is a task that runs the wrapped function's own code. Such a
    # wrapper usually awaits the wrapped function, and any other future is just that function's return value.
    code = getattr(future.get_coro(), "cr_code", None) if isinstance(future, asyncio.Task) else None
    return code is not None and any(getattr(layer, "__code__", None) is code for layer in layers_of(function)[1:])


def check_has_run(label: str, function: object, result: object, remedy: str) -> None:
    """Raise ``TypeError`` if a wrapper has returned the generator or coroutine of the function that it wraps."""
    kind = deferred_kind(result)
    if kind is None:
        return
    if inspect.iscoroutine(result):
        if hides_coroutine(function):
            result.close()
            raise TypeError(f"{label}: a decorator returned its coroutine, so its code has not run; await it there")
    elif hides_generator(function):
        raise TypeError(f"{label}: the call only created a {kind}, so its code has not run; {remedy}")
