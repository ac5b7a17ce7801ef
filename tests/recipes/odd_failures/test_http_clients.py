"""The HTTP clients: the call fails, is no longer counted as in flight, and the next one reaches the instance."""

from __future__ import annotations

import io

import aiohttp
import httpx
import pytest
import pytest_asyncio
import requests
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from tornado.simple_httpclient import HTTPTimeoutError

from recipes.integrations.aiohttp import Middleware
from recipes.integrations.httpx import AsyncTransport, Transport
from recipes.integrations.requests import Adapter
from recipes.integrations.tornado import ServiceHTTPClient
from tests.recipes.odd_failures.forms import ASYNC, BLOCKING, native_functions, only
from tests.recipes.odd_failures.models import Strategy
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

URL = "http://stock/"


class Caller:
    """The application's side of a call, of which one part fails."""

    def __init__(self, form, faults, part):
        self.strategy = Strategy(faults, fails=part == "strategy")
        self.view = form.api.Registry(form.kv).discover("stock", strategy=self.strategy)
        self._form = form
        self._faults = faults
        self._part = part

    def trigger(self, part):
        self._faults.trigger(part == self._part)

    def body(self):
        yield b"first"
        self.trigger("body")
        yield b"second"

    async def async_body(self):
        yield b"first"
        self.trigger("body")
        yield b"second"

    async def check(self, call):
        for _ in self._faults:
            await self._form.check_raises(call)
            assert self.strategy.outstanding == 0


@pytest_asyncio.fixture
async def caller(form, faults, part):
    async def respond(request):
        await request.read()
        return web.Response(text="pen")

    server = await form.enter_async_context(RawTestServer(respond, host="127.0.0.1"))
    await form.enter(form.api.Registry(form.kv).register("stock", f"127.0.0.1:{server.port}"))
    caller = Caller(form, faults, part)
    await form.enter(caller.view)
    return caller


@native_functions
@pytest.mark.parametrize("part", ["strategy", "body"])
async def test_httpx(form, caller):
    client, transport = (httpx.Client, Transport) if form.is_blocking else (httpx.AsyncClient, AsyncTransport)
    http = await form.enter(client(transport=transport(form.kv, services=[caller.view]), trust_env=False, timeout=60))
    body = caller.body if form.is_blocking else caller.async_body
    await caller.check(lambda: http.post(URL, content=body()))


@only(BLOCKING)
@pytest.mark.parametrize("part", ["strategy", "body", "file"])
async def test_requests(form, caller, part):
    class File(io.BytesIO):
        def read(self, size=-1):
            caller.trigger("file")
            return super().read(size)

    session = await form.enter(requests.Session())
    session.trust_env = False
    session.mount("http://", Adapter(form.kv, services=[caller.view]))
    await caller.check(lambda: session.post(URL, data=File(b"text") if part == "file" else caller.body(), timeout=60))


@only(ASYNC)
@pytest.mark.parametrize("part", ["strategy", "body", "middleware"])
async def test_aiohttp(form, caller):
    async def inner_middleware(request, handler):
        caller.trigger("middleware")
        return await handler(request)

    middlewares = [Middleware(form.kv, services=[caller.view]), inner_middleware]
    session = await form.enter(aiohttp.ClientSession(middlewares=middlewares))

    async def call():
        async with session.post(URL, data=caller.async_body()) as response:
            assert await response.text() == "pen"

    await caller.check(call)


@only(ASYNC)
@pytest.mark.parametrize("part", ["strategy", "body", "header_callback", "streaming_callback"])
async def test_tornado(form, caller):
    async def produce(write):
        async for chunk in caller.async_body():
            await write(chunk)

    http = ServiceHTTPClient(form.kv, services=[caller.view])
    form.push_async_callback(http.close)
    options = {
        "body_producer": produce,
        "header_callback": lambda line: caller.trigger("header_callback"),
        "streaming_callback": lambda chunk: caller.trigger("streaming_callback"),
    }

    async def call():
        try:
            await http.fetch(URL, method="POST", request_timeout=SECONDS_MAX, **options)
        except HTTPTimeoutError:
            pytest.fail("the call waited for its timeout")

    await caller.check(call)
