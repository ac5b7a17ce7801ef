"""Makes an async publish use its message as it was when the method was called.

A coroutine starts only when it is awaited, and may then continue on the background loop. By then, a caller that
collects several calls for ``asyncio.gather`` may have put the next message into the same dict.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, NoReturn, TypeVar, cast

from recipes._core.metadata import copy_headers
from recipes.pubsub.arguments import Publishable, to_payload

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])


def captures_message(method: F) -> F:
    """Serialize the ``value`` of an ``async def`` method and copy its ``headers`` before its coroutine is created."""

    @wraps(method)
    def call(self: object, topic: str, value: Publishable, **options: Any) -> Coroutine[Any, Any, object]:
        try:
            payload = to_payload(value)
        except Exception as error:
            # Raise the error when the result is awaited, as an `async def` would. `gather(return_exceptions=True)`
            # relies on that.
            failure = _raise(error)
            failure.__qualname__ = method.__qualname__  # type: ignore[attr-defined]
            return failure
        if "headers" in options:
            options["headers"] = copy_headers(options["headers"])
        return method(self, topic, payload, **options)

    return cast(F, call)


async def _raise(error: Exception) -> NoReturn:
    raise error
