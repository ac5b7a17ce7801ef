"""``@svc.around``: generator functions that wrap each call of a handler, as context managers do.

A plain hook runs wherever the handler does: on its thread, or in its task. An async hook needs an event loop, which a
plain handler's thread lacks, so a service may not have both. Whichever is declared second is rejected.

If a plain handler of an async service returns a coroutine, the hooks run twice: around the call on its thread, and then
around the coroutine on the event loop.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from recipes._core.function_monitor import FunctionMonitor
from recipes._runtime.callables import function_name
from recipes.client.client import Client
from recipes.service.handlers.declaration_site import DeclarationSite
from recipes.service.handlers.handler_signature import HandlerSignature

CallKind = Literal["task", "subscription", "cron", "leader", "dead_letter"]

_NO_HOOKS: nullcontext[None] = nullcontext()


@dataclass(frozen=True, slots=True)
class HandlerCall:
    """One call of a handler, as an ``@svc.around`` hook sees it.

    Attributes:
        kind: ``"task"``, ``"subscription"``, ``"cron"``, ``"leader"``, or ``"dead_letter"`` for an ``on_dead_letter``
            function.
        name: The name of the queue, topic, cron job or election.
        arguments: The validated arguments that were passed, by parameter name. Read-only.
        context: The ``Job``, ``Delivery``, ``Fire`` or ``Leadership``, whether or not the handler asks for it. None if
            the call has none. For a batch, the list of its deliveries.
    """

    kind: CallKind
    name: str
    # The repr omits the arguments, because they may contain secrets.
    arguments: Mapping[str, Any] = field(repr=False)
    context: Any = field(repr=False)


class _Hook(NamedTuple):
    open: Callable[[HandlerCall], Any]
    is_async: bool
    label: str
    site: DeclarationSite
    monitor: FunctionMonitor


class _HookCall:
    """One call of a hook. Its monitor sees the code before and after the ``yield``, not the handler."""

    def __init__(self, hook: _Hook, call: HandlerCall) -> None:
        self._hook = hook
        self._manager = hook.open(call)

    def __enter__(self) -> None:
        with self._hook.monitor.call(is_complete=False), _expecting_yield(self._hook):
            self._manager.__enter__()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> Any:
        with self._second_half(error):
            return self._manager.__exit__(kind, error, traceback)

    async def __aenter__(self) -> None:
        with self._hook.monitor.call(is_complete=False), _expecting_yield(self._hook):
            await self._manager.__aenter__()

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> Any:
        with self._second_half(error):
            return await self._manager.__aexit__(kind, error, traceback)

    def _second_half(self, error: BaseException | None) -> AbstractContextManager[None]:
        """Monitor the hook's code after ``yield``, unless the handler failed: the hook may translate that error."""
        return self._hook.monitor.call() if error is None else _NO_HOOKS


class AroundHooks:
    """The hooks of one service. The first one declared is the outermost.

    Attributes:
        are_declared: Whether the service has any.
    """

    def __init__(self, client: Client, service: str) -> None:
        self.are_declared = False
        self._client = client
        self._service = service
        self._hooks: list[_Hook] = []
        # This is the label of one plain (non-async) handler, if there is any. An async hook is then rejected, and the
        # error message names this handler.
        self._plain_handler = ""

    def add(self, function: Callable[..., Any], *, allow_async: bool) -> None:
        """Add a hook. That of a second import of its module replaces the first.

        Raises:
            TypeError: It is not a generator function with one parameter, or it is async and cannot run.
        """
        label = f"@around {function_name(function)}"
        is_async = inspect.isasyncgenfunction(function)
        if not is_async and not inspect.isgeneratorfunction(function):
            raise TypeError(f"{label}: expected a function that yields once, without @contextmanager")
        try:
            inspect.signature(function).bind(None)
        except TypeError:
            raise TypeError(f"{label}: declare one parameter for the call") from None
        if is_async and not allow_async:
            raise TypeError(f"{label} is async: use a plain def, or import Service from recipes")
        if is_async and self._plain_handler:
            raise _mismatch(label, self._plain_handler)
        opener = asynccontextmanager(function) if is_async else contextmanager(function)
        monitor = FunctionMonitor(self._client, "hook", function, f"service {self._service!r}", recipe="service")
        hook = _Hook(opener, is_async, label, DeclarationSite.current(), monitor)
        for position, earlier in enumerate(self._hooks):
            if hook.site.repeats(earlier.site):
                self._hooks[position] = hook
                return
        self._hooks.append(hook)
        self.are_declared = True

    def end_problems(self) -> None:
        """End the hooks' problems, because the service has stopped."""
        for hook in self._hooks:
            hook.monitor.close()

    def admit(self, handler: HandlerSignature) -> None:
        """Record a handler that the hooks will wrap. Raise ``TypeError`` if one of them cannot."""
        if handler.is_async:
            return
        for hook in self._hooks:
            if hook.is_async:
                raise _mismatch(hook.label, handler.label)
        self._plain_handler = handler.label

    def on_thread(self, call: HandlerCall | None) -> AbstractContextManager[None]:
        """Wrap the call of a plain handler, unless it is None."""
        return _NO_HOOKS if call is None else self._on_thread(call)

    def on_loop(self, call: HandlerCall | None) -> AbstractAsyncContextManager[None]:
        """Wrap the call of an async handler, unless it is None."""
        return _NO_HOOKS if call is None else self._on_loop(call)

    @contextmanager
    def _on_thread(self, call: HandlerCall) -> Iterator[None]:
        with ExitStack() as stack:
            for hook in self._hooks:
                stack.enter_context(_HookCall(hook, call))
            yield

    @asynccontextmanager
    async def _on_loop(self, call: HandlerCall) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            for hook in self._hooks:
                if hook.is_async:
                    await stack.enter_async_context(_HookCall(hook, call))
                else:
                    stack.enter_context(_HookCall(hook, call))
            yield


@contextmanager
def _expecting_yield(hook: _Hook) -> Iterator[None]:
    """Raise an error that names a hook that returns without yielding. contextlib's error does not identify it."""
    try:
        yield
    except RuntimeError as error:
        if error.args != ("generator didn't yield",):
            raise
        raise RuntimeError(f"{hook.label} returned without yielding: yield once, or raise to fail the call") from None


def _mismatch(hook: str, handler: str) -> TypeError:
    return TypeError(
        f"{hook} is async, so it cannot run on the thread of {handler}: make the hook a plain def, which wraps both "
        "kinds of handler, or make the handler async"
    )
