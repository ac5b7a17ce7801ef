"""How every handler is invoked: an async function on the event loop, a plain one on a thread."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from typing import (
    Any,
    NamedTuple,
)

from recipes._core.threads import call_on_thread
from recipes.client.background import on_background_thread
from recipes.service.handler_signature import HandlerSignature, Invoke
from recipes.service.runtime import Runtime


def invoker(
    function: Callable[..., Any], signature: HandlerSignature, runtime: Runtime, expose: Callable[[object], object]
) -> Invoke:
    """Return how to call a handler. ``expose`` converts a job, lock or leadership to what the handler sees."""

    def call(context: object, values: Callable[[], Mapping[str, Any]]) -> Any:
        bound = signature.bind(expose(context) if signature.context else None, values())
        return function(*bound.args, **bound.kwargs)

    @wraps(function, updated=())
    def call_with_fresh_connections(context: object, values: Callable[[], Mapping[str, Any]], defers: bool) -> object:
        _close_old_connections()
        try:
            with runtime.handling():
                result = call(context, values)
            return _Deferred(result) if defers and inspect.iscoroutine(result) else result
        finally:
            _close_old_connections()

    async def invoke(context: object, values: Callable[[], Mapping[str, Any]]) -> object:
        with runtime.handling():
            if signature.is_async:
                return await call(context, values)
            defers = not on_background_thread()
            result = await call_on_thread(
                call_with_fresh_connections, context, values, defers, deadline=runtime.deadline
            )
            return await result.coroutine if isinstance(result, _Deferred) else result

    return invoke


class _Deferred(NamedTuple):
    """The coroutine that a lambda or a plain wrapper returned. It belongs on the service's loop, not on the thread."""

    coroutine: Awaitable[object]


def without_arguments(invoke: Invoke) -> Callable[[object], Awaitable[None]]:
    """Return a recipe's handler for a function that takes at most its context."""

    async def handler(context: object) -> None:
        await invoke(context, dict)

    return handler


def _close_old_connections() -> None:
    """Close Django's broken or expired database connections on this thread, as Django does around each request."""
    if (database := sys.modules.get("django.db")) is not None and sys.modules["django.conf"].settings.configured:
        database.close_old_connections()
