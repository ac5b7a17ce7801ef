"""How every handler is invoked: an async function on the event loop, a plain one on a thread."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import closing, nullcontext
from functools import wraps
from types import MappingProxyType
from typing import Any, NamedTuple

from recipes._core.threads import call_on_thread
from recipes.client.background import on_background_thread
from recipes.service.around_hooks import CallKind, HandlerCall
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
        kind: What the service's hooks are told about the call. None if they do not wrap it.
        name: Likewise.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        signature: HandlerSignature,
        runtime: Runtime,
        expose: Callable[[object], object],
        kind: CallKind | None,
        name: str,
    ) -> None:
        self._function = function
        self._signature = signature
        self._runtime = runtime
        self._expose = expose
        self._kind = kind
        self._name = name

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
                arguments = values()
                if (call := self._for_hooks(context, arguments)) is None:
                    return await self._call(context, arguments)
                return await self._await_in_hooks(call, lambda: self._call(context, arguments))
            defers = not on_background_thread()
            result = await call_on_thread(self._on_thread, context, values, defers, deadline=self._runtime.deadline)
            if not isinstance(result, _Deferred):
                return result
            if result.call is None:
                return await result.coroutine
            with closing(result.coroutine):  # a hook may fail before it is awaited
                return await self._await_in_hooks(result.call, lambda: result.coroutine)

    def _for_hooks(self, context: object, arguments: Mapping[str, Any]) -> HandlerCall | None:
        """Return what the hooks get, or None if there are none to run."""
        if self._kind is None or not self._runtime.hooks:
            return None
        return HandlerCall(self._kind, self._name, MappingProxyType(arguments), self._expose(context))

    async def _await_in_hooks(self, call: HandlerCall, begin: Callable[[], Awaitable[object]]) -> object:
        async with self._runtime.hooks.on_loop(call):
            return await begin()
        return None  # a hook has caught the handler's exception

    def _call(self, context: object, arguments: Mapping[str, Any]) -> Any:
        bound = self._signature.bind(self._expose(context) if self._signature.context else None, arguments)
        return self._function(*bound.args, **bound.kwargs)

    def _call_with_fresh_connections(
        self, context: object, values: Callable[[], Mapping[str, Any]], defers: bool
    ) -> object:
        _close_old_connections()
        try:
            with self._runtime.handling(), ForkBoundary():
                arguments = values()  # outside the hooks: an invalid call never reaches the application
                call = self._for_hooks(context, arguments)
                result = None
                with nullcontext() if call is None else self._runtime.hooks.on_thread(call):
                    result = self._call(context, arguments)
                    if not defers and inspect.iscoroutine(result):
                        result = asyncio.run(result)
            return _Deferred(result, call) if inspect.iscoroutine(result) else result
        finally:
            _close_old_connections()


class _Deferred(NamedTuple):
    """The coroutine that a lambda or a plain wrapper returned. It belongs on the service's loop, not on the thread.

    The hooks have wrapped the call on the thread, and wrap the coroutine again.
    """

    coroutine: Coroutine[Any, Any, object]
    call: HandlerCall | None


def without_arguments(invoke: Invoke) -> Callable[[object], Awaitable[None]]:
    """Return a recipe's handler for a function that takes at most its context."""

    async def handler(context: object) -> None:
        await invoke(context, dict)

    return handler


def _close_old_connections() -> None:
    """Close Django's broken or expired database connections on this thread, as Django does around each request."""
    if (database := sys.modules.get("django.db")) is not None and sys.modules["django.conf"].settings.configured:
        database.close_old_connections()
