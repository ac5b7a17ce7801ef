"""``@svc.locked``: a function that runs under a distributed lock."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from functools import wraps
from typing import Any, Concatenate, Protocol, TypeVar, cast, overload

from recipes._base.arguments import whole_number
from recipes.errors import AcquireTimeoutError, is_outage
from recipes.locks.lock import Lock
from recipes.locks.semaphore import Semaphore
from recipes.service.handlers.handler_signature import F, HandlerSignature
from recipes.service.handlers.lock_name import LockNameTemplate
from recipes.service.handlers.nested_locks import LOCKED, LockedCall
from recipes.service.recipe_use import RecipeUse
from recipes.service.runtime import Runtime
from recipes.service.tasks.task import C, P, R, Task

T = TypeVar("T", bound=Task[Any, Any, Any])


class LockedDecorator(Protocol):
    """The type of ``svc.locked(...)``: callers do not pass a leading ``HeldLock`` parameter."""

    @overload
    def __call__(self, function: Callable[Concatenate[C, P], R], /) -> Callable[P, R]: ...

    @overload
    def __call__(self, function: F, /) -> F: ...


class SkippingDecorator(Protocol):
    """The type of ``svc.locked(..., skip=True)``: as :class:`LockedDecorator`, and the result may be None."""

    @overload
    def __call__(self, function: T, /) -> T: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[C, P], Coroutine[Any, Any, R]], /
    ) -> Callable[P, Coroutine[Any, Any, R | None]]: ...

    @overload
    def __call__(self, function: Callable[Concatenate[C, P], R], /) -> Callable[P, R | None]: ...

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Callable[P, Coroutine[Any, Any, R | None]]: ...

    @overload
    def __call__(self, function: Callable[P, R], /) -> Callable[P, R | None]: ...


def locked_decorator(
    runtime: Runtime,
    hold_blocking: Callable[[Lock | Semaphore, Callable[[object], Any]], Any],
    name: str,
    timeout: float | timedelta | None,
    limit: int,
    skip: bool,
) -> LockedDecorator:
    """Return the decorator. ``hold_blocking(lock, body)`` calls ``body(held)`` on its caller's thread."""
    if skip and timeout is None:
        timeout = 0

    def is_skipped(call: LockedCall, error: BaseException) -> bool:
        """Return whether the lock was taken. The function itself may time out on another lock."""
        return skip and isinstance(error, AcquireTimeoutError) and not is_outage(error) and not call.has_begun

    def create(lock_name: str) -> Lock | Semaphore:
        if whole_number("limit", limit) == 1:
            return Lock(runtime.client, lock_name, ttl=runtime.ttl, timeout=timeout)
        return Semaphore(runtime.client, lock_name, limit, ttl=runtime.ttl, timeout=timeout)

    # Python evaluates stacked decorators top down and applies them bottom up. So a handler that is declared
    # between now and the call of decorate was written below this one.
    declared_before = set(runtime.declarations)

    def decorate(function: Any) -> Any:
        declared_since = set(runtime.declarations) - declared_before
        below = [one for one in declared_since if one.wrappers_in(function) is not None]
        if below and isinstance(function, Task):  # stays a task, as with the other order
            function.function = lock(function.function)
            locked = function
        else:
            locked = lock(function)
        for declaration in below:
            declaration.invoke.wrap(lock)
            declaration.applied_wrappers.append(getattr(locked, "__func__", locked))
        return locked

    def lock(function: Any) -> Any:
        if isinstance(function, staticmethod | classmethod):
            return type(function)(lock(function.__func__))
        signature = HandlerSignature(function, "locked")
        signature.check_can_run(is_blocking=runtime.is_blocking)
        template = LockNameTemplate(name, signature)
        create(name)  # validates the arguments now
        runtime.uses.add(RecipeUse("lock", name))

        def prepare(*args: object, **kwargs: object) -> tuple[LockedCall, Callable[[object], Any]]:
            given = signature.public.bind(*args, **kwargs)
            values = dict(given.arguments)
            given.apply_defaults()
            call = LockedCall(
                label=signature.label,
                service=runtime,
                keyspace=(runtime.connection.endpoints, runtime.client.namespace),
                name=template.fill(given.arguments),
                limit=limit,
                skips=skip,
            )

            def body(held: object) -> object:
                call.begin(held)
                if signature.context is None:  # unchanged: a wrapper may look for a keyword
                    return function(*args, **kwargs)
                bound = signature.bind(held, values)
                return function(*bound.args, **bound.kwargs)

            return call, body

        async def call_async(*args: object, **kwargs: object) -> object:
            call, body = prepare(*args, **kwargs)
            try:
                if (held := call.reenter()) is not None:
                    return await body(held)
                async with cast("AbstractAsyncContextManager[object]", create(call.name)) as held:
                    return await body(held)
            except AcquireTimeoutError as error:
                if is_skipped(call, error):
                    return None
                raise
            finally:
                call.end()

        def call_blocking(*args: object, **kwargs: object) -> object:
            call, body = prepare(*args, **kwargs)
            try:
                held = call.reenter()
                result = hold_blocking(create(call.name), body) if held is None else body(held)
                call.end()  # not in a finally, whose own first instructions may be interrupted
            except BaseException as error:
                call.end()
                if is_skipped(call, error):
                    return None
                raise
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError(f"{signature.label}: its coroutine would run unlocked; wrap it with an async def")
            return result

        wrapper = wraps(function)(call_async if signature.is_async else call_blocking)
        wrapper.__signature__ = signature.public  # type: ignore[attr-defined]
        setattr(wrapper, LOCKED, True)
        return wrapper

    return cast(LockedDecorator, decorate)
