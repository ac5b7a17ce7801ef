"""Lets a test record, delay and fail a client's unary requests."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from recipes import Client
from recipes.client import retry
from recipes.client.transport import watch
from recipes.client.transport.channel import Channel
from tests.support.clock import NEVER

Send = Callable[[], Awaitable[bytes]]
Action = Callable[[], Awaitable[object]]


@dataclass(frozen=True)
class Request:
    """A unary request on its way to the server, which it reaches only if ``send`` is called.

    Attributes:
        name: The method, such as ``"Txn"``.
        message: The serialized request.
    """

    name: str
    message: bytes
    send: Send


def intercept(patch: pytest.MonkeyPatch, client: Client | None, handle: Callable[[Request], Awaitable[bytes]]) -> None:
    """Pass each unary request of a client, or of all clients, to a function that returns its response."""
    original = Channel.unary

    async def unary(channel: Channel, path: bytes, message: bytes, *args: Any, **options: Any) -> bytes:
        send = partial(original, channel, path, message, *args, **options)
        if client is not None and channel is not client._core.channel:
            return await send()
        return await handle(Request(path.decode().rpartition("/")[2], message, send))

    patch.setattr(Channel, "unary", unary)


class Requests:
    """Records a client's unary requests. Each call of a method below applies to the next request of that name.

    Attributes:
        sent: The names of the requests, such as ``"Txn"``, including those that were made to fail.
        in_flight: How many of them have not returned.
        backoffs: The number of consecutive failures at each backoff in this process. Backoffs take no time.
    """

    def __init__(self, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent: list[str] = []
        self.in_flight = 0
        self.backoffs: list[int] = []
        self._plans: defaultdict[str, deque[Callable[[Send], Awaitable[bytes]]]] = defaultdict(deque)
        intercept(monkeypatch, client, self._handle)
        monkeypatch.setattr(retry, "backoff_seconds", self._back_off)
        # Some time after a watch opens, the client sends a read to learn which store it is connected to. Disable that
        # read, or a test that runs slowly would find an extra request in `sent`.
        monkeypatch.setattr(watch, "LEARN_SECONDS", NEVER)

    def _back_off(self, failures: int, *args: Any, **options: Any) -> float:
        self.backoffs.append(failures)
        return 0.001

    async def _handle(self, request: Request) -> bytes:
        self.sent.append(request.name)
        self.in_flight += 1
        try:
            plans = self._plans[request.name]
            return await (plans.popleft()(request.send) if plans else request.send())
        finally:
            self.in_flight -= 1

    def allow(self, name: str) -> None:
        """Send the request unchanged."""
        self._plans[name].append(lambda send: send())

    def before(self, name: str, action: Action) -> None:
        """Run an action before the request is sent."""

        async def plan(send: Send) -> bytes:
            await action()
            return await send()

        self._plans[name].append(plan)

    def after(self, name: str, action: Action) -> None:
        """Run an action after the server has executed the request, and before its caller gets the response."""

        async def plan(send: Send) -> bytes:
            response = await send()
            await action()
            return response

        self._plans[name].append(plan)

    def fail(self, name: str, error: Exception) -> asyncio.Event:
        """Raise an error instead of sending the request. Return an event that is set at that moment."""
        failed = asyncio.Event()

        async def action() -> None:
            failed.set()
            raise error

        self.before(name, action)
        return failed

    def hang(self, name: str) -> None:
        """Never send the request."""
        self.before(name, asyncio.Event().wait)
