"""Makes an async method use its arguments as they were when it was called.

A coroutine starts only when it is awaited, and may then continue on the background loop. By then, a caller that
collects several calls for ``asyncio.gather`` may have modified the dict that it passed, to reuse it for the next call.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import wraps
from typing import Any, NoReturn, TypeVar, cast

from recipes._runtime.callables import mark_coroutine_function

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

_IMMUTABLE = (bytes, str, type(None))


def captures(**copiers: Callable[[Any], object]) -> Callable[[F], F]:
    """Decorate an ``async def`` method so that the named arguments are copied when it is called, not when awaited.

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
