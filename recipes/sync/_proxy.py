"""The base class of the blocking proxies, and the conversion of results to them."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import TYPE_CHECKING, NoReturn, TypeVar, cast

from recipes._core.blocking.blocking_call import run, wait_for_event
from recipes._runtime.wrapper import Wrapper
from recipes.client.client import Client
from recipes.sync.proxy_registry import registry

H = TypeVar("H")
"""The handle type of a blocking lock."""


class BlockingProxy(Wrapper):
    """A blocking wrapper around an asynchronous object. Proxies of the same object compare equal."""

    def __init__(self) -> None:
        raise TypeError(f"{type(self).__name__} objects are returned by the recipes and cannot be created directly")

    # `__getattr__` is hidden from type checkers, which would otherwise accept any attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            hint = ""
            # An asynchronous recipe looks up `_core` and `rpc` on its client. A lookup of either here probably means
            # that such a recipe was given a blocking client, so add a hint.
            if name in ("_core", "rpc"):
                hint = "; this is a blocking client: import the recipe from recipes.sync, or the client from recipes"
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}{hint}")

    def _wrap(self, value: object) -> object:
        return self if value is self._inner else wrap(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BlockingProxy) and self._inner is other._inner

    def __hash__(self) -> int:
        return hash(id(self._inner))

    def __repr__(self) -> str:
        return repr(self._inner)


def inner_client(client: object) -> Client:
    """Return the asynchronous client behind a blocking client.

    Raises:
        TypeError: the argument is not a blocking client, but for example an asynchronous client or a name.
    """
    # If the caller passed an asynchronous client, this lookup itself raises an error with specific advice.
    inner = getattr(client, "_inner", None)
    if inner is None:
        raise TypeError(f'client={client!r}: pass the client first, then the name: Lock(kv, "name")')
    return cast("Client", inner)


def wrap(value: object) -> object:
    """Wrap a result in its blocking proxy. Plain values are returned unchanged."""
    kind = type(value)
    if kind not in _proxies:
        _proxies[kind] = cast("type[BlockingProxy] | None", registry.find(kind))
    if (proxy_type := _proxies[kind]) is not None:
        proxy = proxy_type.__new__(proxy_type)
        proxy._inner = value
        return proxy
    if isinstance(value, asyncio.Event):
        return Event(value)
    if isinstance(value, tuple):
        return tuple(wrap(item) for item in value) if type(value) is tuple else value
    if isinstance(value, list):
        return [wrap(item) for item in value]
    if isinstance(value, dict):
        return {key: wrap(item) for key, item in value.items()}
    return value


_proxies: dict[type, type[BlockingProxy] | None] = {}


class Event:
    """A one-shot event, such as the loss of a lock, that can be polled or waited for. Truthy once set."""

    def __init__(self, inner: asyncio.Event) -> None:
        self._inner = inner

    def is_set(self) -> bool:
        """Return whether the event is set. Safe to call from a signal handler."""
        return self._inner.is_set()

    def __bool__(self) -> bool:
        return self.is_set()

    def wait(self, timeout: float | timedelta | None = None) -> bool:
        """Block until the event is set.

        Args:
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            True if the event is set, False if the timeout expired.
        """
        return run(wait_for_event(self._inner, timeout))

    def __repr__(self) -> str:
        return f"Event(is_set={self.is_set()})"
