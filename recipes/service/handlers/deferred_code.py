"""Detects a call that has returned without running the function's code. Other decorators can hide a function's kind."""

from __future__ import annotations

import inspect

from recipes._base.callables import deferred_kind
from recipes.service.handlers.declaration_record import layers_of


def check_has_run(label: str, function: object, result: object, remedy: str) -> None:
    """Raise ``TypeError`` if a wrapper has returned the generator or coroutine of the function that it wraps."""
    kind = deferred_kind(result)
    if kind is None:
        return
    wrapped = layers_of(function)[1:]
    if inspect.iscoroutine(result):
        if any(map(inspect.iscoroutinefunction, wrapped)):
            result.close()
            raise TypeError(f"{label}: a decorator returned its coroutine, so its code has not run; await it there")
    elif any(inspect.isgeneratorfunction(layer) or inspect.isasyncgenfunction(layer) for layer in wrapped):
        raise TypeError(f"{label}: the call only created a {kind}, so its code has not run; {remedy}")
