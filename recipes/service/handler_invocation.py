"""How every handler is invoked: an async function on the event loop, a plain one on a thread."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from typing import Any, NamedTuple

from recipes._core.threads import call_on_thread
from recipes.client.background import on_background_thread
from recipes.service.forked_handler import ForkBoundary
from recipes.service.handler_signature import HandlerSignature, Invoke
from recipes.service.runtime import Runtime


class Invoker:
    """Calls a handler; see :data:`~recipes.service.handler_signature.Invoke`.

    Args:
        function: The handler.
        signature: Its signature.
        runtime: The service's runtime.
        expose: Converts a job, lock or leadership to what the handler sees.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        signature: HandlerSignature,
        runtime: Runtime,
        expose: Callable[[object], object],
    ) -> None:
        self._function = function
        self._signature = signature
        self._runtime = runtime
        self._expose = expose

        @wraps(function, updated=())  # warnings about a thread name the function that it runs
        def on_thread(context: object, values: Callable[[], Mapping[str, Any]], defers: bool) -> object:
            return self._call_with_fresh_connections(context, values, defers)

        self._on_thread = on_thread

    def wrap(self, decorator: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
        """Apply a decorator that keeps the handler's signature."""
        self._function = decorator(self._function)

    async def __call__(self, context: object, values: Callable[[], Mapping[str, Any]]) -> object:
        with self._runtime.handling(), ForkBoundary():
            if self._signature.is_async:
                return await self._call(context, values)
            defers = not on_background_thread()
            result = await call_on_thread(self._on_thread, context, values, defers, deadline=self._runtime.deadline)
            return await result.coroutine if isinstance(result, _Deferred) else result

    def _call(self, context: object, values: Callable[[], Mapping[str, Any]]) -> Any:
        bound = self._signature.bind(self._expose(context) if self._signature.context else None, values())
        return self._function(*bound.args, **bound.kwargs)

    def _call_with_fresh_connections(
        self, context: object, values: Callable[[], Mapping[str, Any]], defers: bool
    ) -> object:
        _close_old_connections()
        try:
            with self._runtime.handling(), ForkBoundary():
                result = self._call(context, values)
            return _Deferred(result) if defers and inspect.iscoroutine(result) else result
        finally:
            _close_old_connections()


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
