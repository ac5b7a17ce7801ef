"""Concurrent callers that alternate idempotent and non-idempotent calls through one client library."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from itertools import count

import aiohttp
import requests

from recipes import Service, sync
from recipes.integrations.aiohttp import Middleware
from recipes.integrations.grpc import AsyncChannel, Channel
from recipes.integrations.requests import Adapter
from recipes.integrations.tornado import ServiceHTTPClient

BLOCKING = ("httpx", "httpx2", "requests", "grpc")
ASYNC = ("httpx-async", "httpx2-async", "aiohttp", "tornado", "grpc-async")
TIMEOUT = 30


class Callers:
    """Calls until ``stopping`` is set. A call's id is ``LIBRARY-METHOD-NUMBER``, and the response must repeat it."""

    def __init__(self, library: str, endpoint: str, callers: int) -> None:
        self._library = library
        self._endpoint = endpoint
        self._callers = callers
        self._numbers = count()
        self.stopping = threading.Event()
        self.succeeded: list[str] = []
        self.failed: list[tuple[str, str]] = []

    def run(self) -> None:
        if self._library in ASYNC:
            asyncio.run(self._run_async())
            return
        with ExitStack() as stack, ThreadPoolExecutor(self._callers) as threads:
            send = self._blocking_sender(stack)
            list(threads.map(self._call_blocking, [send] * self._callers))

    def _calls(self) -> Iterator[tuple[str, str]]:
        while not self.stopping.is_set():
            number = next(self._numbers)
            method = "GET" if number % 2 else "POST"
            yield method, f"{self._library}-{method}-{number}"

    def _record(self, call: str, outcome: object) -> None:
        if outcome == call.encode():
            self.succeeded.append(call)
        else:
            self.failed.append((call, repr(outcome)))

    def _call_blocking(self, send: Callable[[str, str], bytes]) -> None:
        for method, call in self._calls():
            try:
                self._record(call, send(method, call))
            except Exception as error:
                self._record(call, error)

    async def _call_async(self, send: Callable[[str, str], Awaitable[bytes]]) -> None:
        for method, call in self._calls():
            try:
                self._record(call, await send(method, call))
            except Exception as error:
                self._record(call, error)

    def _blocking_sender(self, stack: ExitStack) -> Callable[[str, str], bytes]:
        svc = stack.enter_context(sync.Service("caller", endpoints=self._endpoint))
        if self._library == "grpc":
            channel = stack.enter_context(Channel(svc.client, "grpc", idempotent=["GET"]))
            return lambda method, call: channel.unary_unary(f"/calls/{method}")(call.encode(), timeout=TIMEOUT)
        if self._library == "requests":
            http = stack.enter_context(requests.Session())
            http.mount("http://", Adapter(svc.client, services=["http"], pool_maxsize=self._callers))
        else:
            http = getattr(svc, self._library)(services=["http"])
        return lambda method, call: http.request(method, f"http://http/{call}", timeout=TIMEOUT).content

    async def _run_async(self) -> None:
        async with Service("caller", endpoints=self._endpoint) as svc, AsyncExitStack() as stack:
            if self._library == "grpc-async":
                channel = await stack.enter_async_context(AsyncChannel(svc.client, "grpc", idempotent=["GET"]))

                async def send(method: str, call: str) -> bytes:
                    return await channel.unary_unary(f"/calls/{method}")(call.encode(), timeout=TIMEOUT)
            elif self._library == "aiohttp":
                middlewares = [Middleware(svc.client, services=["http"])]
                session = await stack.enter_async_context(aiohttp.ClientSession(middlewares=middlewares))

                async def send(method: str, call: str) -> bytes:
                    async with session.request(method, f"http://http/{call}") as response:
                        return await response.read()
            elif self._library == "tornado":
                client = ServiceHTTPClient(svc, services=["http"], defaults={"request_timeout": TIMEOUT})

                async def send(method: str, call: str) -> bytes:
                    body = b"" if method == "POST" else None
                    return (await client.fetch(f"http://http/{call}", method=method, body=body)).body
            else:
                http = getattr(svc, self._library.removesuffix("-async"))(services=["http"], timeout=TIMEOUT)

                async def send(method: str, call: str) -> bytes:
                    return (await http.request(method, f"http://http/{call}")).content

            await asyncio.gather(*(self._call_async(send) for _ in range(self._callers)))
