"""Decorators that act when an async method is called, before its result is awaited.

They copy the arguments of the call, and report a call whose result is never awaited.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import wraps
from typing import Any, NoReturn, TypeVar, cast

from recipes._runtime.callables import mark_coroutine_function
from recipes._runtime.event_loops.loop_bypass import running_loop
from recipes._runtime.loggers import get_logger

# Only the methods of a service report that they were not awaited.
logger = get_logger("recipes.service.unawaited")

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

_IMMUTABLE = (bytes, str, type(None))

T = TypeVar("T")


def captures(**copiers: Callable[[Any], object]) -> Callable[[F], F]:
    """Decorate an ``async def`` method so that the named arguments are copied when it is called, not when awaited.

    A coroutine starts only when it is awaited, and may then continue on the background loop. By then, a caller that
    collects several calls for ``asyncio.gather`` may have modified the dict that it passed, to reuse it for the next
    call.

    Each keyword names a parameter and its copy function. For a ``**`` parameter, the function is applied to each
    keyword argument.

    This is a hot path: every put and publish runs the wrapper, so it makes no further call for an immutable argument.
    """

    def decorate(method: F) -> F:
        spec = inspect.getfullargspec(method)
        positions = {name: position for position, name in enumerate(spec.args)}
        places = [(name, positions.get(name, len(spec.args)), copier) for name, copier in copiers.items()]
        copy_fields = copiers.get(spec.varkw or "")

        @wraps(method)
        def call(*args: Any, **options: Any) -> Coroutine[Any, Any, object]:
            try:
                if copy_fields is not None:
                    options = {name: copy_fields(value) for name, value in options.items()}
                for name, position, copier in places:
                    if name in options:
                        if type(options[name]) not in _IMMUTABLE:
                            options[name] = copier(options[name])
                    elif args[position:] and type(args[position]) not in _IMMUTABLE:
                        args = (*args[:position], copier(args[position]), *args[position + 1 :])
            except Exception as error:
                # Raise the error when the result is awaited, as an `async def` would. `gather(return_exceptions=True)`
                # relies on that.
                failure = _raise(error)
                failure.__qualname__ = method.__qualname__  # type: ignore[attr-defined]
                return failure
            return method(*args, **options)

        return cast(F, mark_coroutine_function(call, for_inspect=True))

    return decorate


def each(serialize: Callable[[Any], bytes]) -> Callable[[Any], object]:
    """Return a function that serializes each item of a batch.

    The function returns any other argument unchanged, so that the decorated method can reject it.
    """

    def serialize_batch(values: Any) -> object:
        if type(values) is list or _is_batch(values):
            return [serialize(value) for value in values]
        return values

    return serialize_batch


def _is_batch(values: object) -> bool:
    # A text, a mapping and a pydantic model can be iterated too, but each is one value.
    is_one_value = isinstance(values, str | bytes | Mapping) or hasattr(values, "model_dump_json")
    return isinstance(values, Iterable) and not is_one_value


def shallow_copy(argument: Any) -> Any:
    """Copy a list or a mapping of immutable items, such as operations or headers. Anything else is returned as is."""
    if type(argument) in (list, tuple):
        return argument[:]
    if type(argument) is dict:
        return {**argument}
    return dict(argument.items()) if isinstance(argument, Mapping) else argument


async def _raise(error: Exception) -> NoReturn:
    raise error


def reported_if_dropped(coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Return a coroutine that logs an error if it is dropped without having run. On an event loop, do nothing.

    A plain endpoint cannot await, so it seems to succeed although nothing was sent. Python's own warning is easy to
    miss, is shown once per line of code, and does not say what to do instead.
    """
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


def must_be_awaited(method: F) -> F:
    """Apply :func:`reported_if_dropped` to the results of an ``async def`` method.

    The result is an ordinary function that counts as a coroutine function, as frameworks and ``unittest.mock`` expect.
    """

    @wraps(method)
    def call(*args: object, **kwargs: object) -> Coroutine[Any, Any, object]:
        return reported_if_dropped(method(*args, **kwargs))

    return cast(F, mark_coroutine_function(call, for_inspect=True))
