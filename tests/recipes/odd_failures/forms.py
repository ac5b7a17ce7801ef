"""Lets one async test drive each form of the API."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

import recipes
import recipes.sync
from tests.recipes.odd_failures.faults import Faults

BLOCKING = "blocking"
ASYNC = "async"
ASYNC_WITH_DEF = "async with def"
"""The async API, to which the application passes plain functions."""

Call = Callable[[], Any]


def only(*forms: str) -> pytest.MarkDecorator:
    """Limit a test to these forms."""
    return pytest.mark.parametrize("form", forms, indirect=True)


plain_functions = only(BLOCKING, ASYNC_WITH_DEF)
native_functions = only(BLOCKING, ASYNC)


class Form(AsyncExitStack):
    """One form of the API. It closes what the test has opened through it.

    Attributes:
        api: ``recipes`` or ``recipes.sync``.
        kv: A client of that API.
    """

    def __init__(self, name: str, endpoint: str, namespace: str, faults: Faults) -> None:
        super().__init__()
        self.name = name
        self.is_blocking = name == BLOCKING
        self.api: Any = recipes.sync if self.is_blocking else recipes
        self.kv = self.api.Client(endpoint, namespace=namespace, timeout=30)
        self.push_async_callback(self.call, self.kv.close)
        self._options = {"endpoints": endpoint, "namespace": namespace}
        self._faults = faults

    def function(self, plain: Callable[..., Any]) -> Callable[..., Any]:
        """Return one of the application's functions as this form writes it."""
        if self.name != ASYNC:
            return plain

        async def function(*args: object, **kwargs: object) -> object:
            return plain(*args, **kwargs)

        function.__name__ = function.__qualname__ = plain.__name__
        function.__signature__ = inspect.signature(plain)
        function.__annotations__ = plain.__annotations__
        return function

    def service(self) -> Any:
        """Return a service that has not started."""
        return self.api.Service("shop", drain=1, **self._options)

    async def call(self, call: Call) -> Any:
        """Call the API, and return the result."""
        if self.is_blocking:
            return await asyncio.to_thread(_without_stop_iteration, call)
        result = call()
        return await result if inspect.isawaitable(result) else result

    async def error_of(self, call: Call) -> BaseException | None:
        """Call the API, and return its exception."""
        try:
            await self.call(call)
        except BaseException as error:
            has_timed_out = isinstance(error, pytest.fail.Exception)
            if has_timed_out or asyncio.current_task().cancelling():
                raise
            return error
        return None

    async def check_raises(self, call: Call, *, has_written: Callable[[], Awaitable[object]] | None = None) -> None:
        """Check that a call fails without any effect, and that it works once the application's code does."""
        assert await self.error_of(call) is not None, "the call returned although the application's code failed"
        if has_written is not None:
            assert not await has_written(), "the call failed, but did a part of its work"
        self._faults.is_armed = False
        await self.call(call)

    @asynccontextmanager
    async def opened(self, manager: Any) -> AsyncIterator[Any]:
        """Keep one of the API's context managers entered."""
        entered = await self.call(manager.__enter__ if self.is_blocking else manager.__aenter__)
        try:
            yield entered
        finally:
            leave = manager.__exit__ if self.is_blocking else manager.__aexit__
            await self.call(lambda: leave(None, None, None))

    async def enter(self, manager: Any) -> Any:
        """Enter one of the API's context managers for the rest of the test."""
        return await self.enter_async_context(self.opened(manager))

    @asynccontextmanager
    async def running(self, recipe: Any, *args: object, **options: object) -> AsyncIterator[asyncio.Task[Any]]:
        """Run a recipe's ``run`` in the background. Yield a task whose result is its exception, if any."""
        run = asyncio.create_task(self.error_of(lambda: recipe.run(*args, **options)))
        try:
            yield run
        finally:
            await self.call(recipe.stop)
            await run


def _without_stop_iteration(call: Call) -> Any:
    try:
        return call()
    except StopIteration as error:
        # asyncio does not allow StopIteration as the exception of a future.
        raise RuntimeError("the call raised StopIteration") from error
