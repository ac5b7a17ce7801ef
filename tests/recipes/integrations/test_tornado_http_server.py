"""Which connections and handlers the shutdown of Tornado's server waits for."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from tornado.testing import bind_unused_port
from tornado.web import Application, RequestHandler
from tornado.websocket import WebSocketHandler, websocket_connect

from recipes.integrations.tornado import _http_server
from recipes.integrations.tornado._http_server import GracefulServer
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


class Site:
    """A server whose ``/slow`` runs until it is released."""

    def __init__(self) -> None:
        self.began = asyncio.Event()
        self.released = asyncio.Event()
        self.finished = 0
        self.writers: list[asyncio.StreamWriter] = []
        site = self

        class Slow(RequestHandler):
            async def get(self) -> None:
                site.began.set()
                await site.released.wait()
                site.finished += 1

            def put(self) -> None:
                self.write(self.request.body)

        app = Application([("/slow", Slow), ("/socket", WebSocketHandler)])
        self.server = GracefulServer(app, is_draining=lambda: False, xheaders=True)
        listener, self.port = bind_unused_port()
        self.server.add_sockets([listener])

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        known = len(self.server._requests)
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.writers.append(writer)
        await eventually(lambda: len(self.server._requests) > known)
        return reader, writer

    def shut_down(self) -> asyncio.Task[int]:
        return asyncio.create_task(self.server.shut_down(asyncio.Event().wait()))


SLOW = b"GET /slow HTTP/1.1\r\nHost: shop\r\n\r\n"


@pytest_asyncio.fixture
async def site() -> AsyncIterator[Site]:
    created = Site()
    yield created
    for writer in created.writers:
        writer.close()
        await writer.wait_closed()


async def test_idle_connection_is_closed_and_a_busy_one_after_its_response(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setattr(_http_server, "IDLE_SECONDS", 0)
    idle, _ = await site.connect()
    busy, writer = await site.connect()
    writer.write(SLOW)
    await site.began.wait()
    shutdown = site.shut_down()
    assert await idle.read() == b""
    site.released.set()
    assert (await busy.read()).startswith(b"HTTP/1.1 200")
    assert await shutdown == 0


async def test_request_that_arrives_just_after_the_port_has_closed_is_served(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setattr(_http_server, "IDLE_SECONDS", 600)
    site.released.set()
    reader, writer = await site.connect()
    shutdown = site.shut_down()
    await eventually(lambda: site.server._stopped)
    writer.write(SLOW)
    assert b"Connection: close" in await reader.read()
    assert (await shutdown, site.finished) == (0, 1)


async def test_upload_finishes_although_the_server_had_no_connections_earlier(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setattr(_http_server, "IDLE_SECONDS", 0)
    _, earlier = await site.connect()
    earlier.close()
    await eventually(lambda: not site.server._requests)
    idle, _ = await site.connect()
    reader, writer = await site.connect()
    writer.write(b"PUT /slow HTTP/1.1\r\nHost: shop\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    shutdown = site.shut_down()
    assert await idle.read() == b""
    # A shutdown that wrongly ignored the request would finish within these loop iterations.
    for _ in range(100):
        await asyncio.sleep(0)
    assert not shutdown.done()
    writer.write(b"photo")
    assert (await reader.read()).endswith(b"photo")
    assert await shutdown == 0


async def test_handler_is_cancelled_also_if_instrumentation_has_wrapped_it(site: Site, monkeypatch: Any) -> None:
    execute = RequestHandler._execute

    # Sentry's Tornado integration wraps _execute in this way.
    async def instrumented(*args: Any, **kwargs: Any) -> None:
        await execute(*args, **kwargs)

    monkeypatch.setattr(RequestHandler, "_execute", instrumented)
    monkeypatch.setattr(_http_server, "UNWIND_SECONDS", 0)
    _, writer = await site.connect()
    writer.write(SLOW)
    await site.began.wait()
    assert await site.server.shut_down(asyncio.sleep(0)) == 1


async def test_handler_whose_client_has_left_finishes_after_the_websockets_are_closed(
    site: Site, monkeypatch: Any
) -> None:
    monkeypatch.setattr(_http_server, "UNWIND_SECONDS", 0)
    _, writer = await site.connect()
    writer.write(SLOW)
    await site.began.wait()
    writer.close()
    browser = await websocket_connect(f"ws://127.0.0.1:{site.port}/socket")
    shutdown = site.shut_down()
    assert (await browser.read_message(), browser.close_code) == (None, 1001)
    browser.close()
    await eventually(lambda: len(_http_server._handler_tasks()) == 1)
    site.released.set()
    assert (await shutdown, site.finished) == (0, 1)
