"""What is special about Tornado's client. ``test_http_call.py`` and ``test_failures.py`` have the shared rules."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from tornado.httpclient import HTTPClientError, HTTPRequest
from tornado.httputil import HTTPHeaders
from tornado.simple_httpclient import HTTPStreamClosedError

from recipes import Service, sync
from recipes.integrations.tornado import ServiceHTTPClient
from recipes.service.internals import recipe_uses
from recipes.service.recipe_use import RecipeUse
from recipes.testing import EmbeddedNode
from tests.recipes.integrations.backends import Backend, calling
from tests.recipes.integrations.conftest import register
from tests.support.platforms import needs_linux
from tests.support.waiting import eventually

Start = Callable[..., Backend]


def test_client_of_a_service_is_created_without_a_loop_and_works_on_each_later_one(
    cluster: sync.Client, node: EmbeddedNode, namespace: str, backend: Start
) -> None:
    register(cluster, backend("404").address)
    svc = Service("shop", endpoints=node.endpoint, namespace=namespace)
    http = ServiceHTTPClient(svc, services=["payments"])
    assert RecipeUse("discovery", "payments") in recipe_uses(svc)
    request = HTTPRequest("http://payments/", headers={"Accept": "text/plain"})

    async def call() -> None:
        async with svc:
            with pytest.raises(HTTPClientError, match="HTTP 404") as raised:
                await http.fetch(request)
        assert raised.value.response.request is request

    asyncio.run(call())
    asyncio.run(call())
    assert request.headers == {"Accept": "text/plain"}


@pytest.mark.parametrize("callback", ["streaming_callback", "header_callback"])
def test_get_is_retried_only_until_a_callback_has_seen_a_part_of_the_response(
    cluster: sync.Client, backend: Start, callback: str
) -> None:
    servers = [backend("drop"), backend("truncate"), backend()]
    register(cluster, *(server.address for server in servers))
    parts: list[Any] = []
    with calling("tornado", cluster) as caller, pytest.raises(HTTPClientError):
        caller.send("GET", "http://payments/", **{callback: parts.append})
    assert parts
    assert [len(server.received) for server in servers] == [1, 1, 0]


def test_post_is_not_sent_again_when_its_redirect_fails(cluster: sync.Client, backend: Start) -> None:
    first, second = backend(), backend()
    first.location = "http://unknown.invalid/"
    register(cluster, first.address, second.address)
    with calling("tornado", cluster) as caller, pytest.raises(OSError, match="not known"):
        caller.send("POST", "http://payments/moved", b"body")
    assert (len(first.received), len(second.received)) == (1, 0)


def test_redirects_are_limited_and_carry_credentials_only_to_the_same_service(
    cluster: sync.Client, backend: Start
) -> None:
    payments, other = backend(), backend()
    register(cluster, payments.address)
    register(cluster, other.address, service="other")
    secret = {"Authorization": "Bearer secret"}
    with calling("tornado", cluster) as caller:
        payments.location = "/moved"
        assert caller.send("GET", "http://payments/moved", None, secret, max_redirects=2)[0] == 307
        payments.location = "http://other/"
        assert caller.send("GET", "http://payments/moved", None, secret)[1] == other.address
    assert [headers["Authorization"] for headers in payments.headers] == ["Bearer secret"] * 4
    assert other.headers[0]["Authorization"] is None


def test_malformed_response_fails_without_waiting_for_the_timeout(cluster: sync.Client, backend: Start) -> None:
    register(cluster, backend("garbage").address)
    with calling("tornado", cluster) as caller, pytest.raises(HTTPStreamClosedError):
        caller.send("POST", "http://payments/")


@needs_linux("the layout of SO_LINGER")
def test_reset_during_the_body_raises_the_error_of_the_socket(cluster: sync.Client) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        register(cluster, f"127.0.0.1:{listener.getsockname()[1]}")

        async def respond_in_part(_: object) -> None:
            connection = stack.enter_context(listener.accept()[0])
            # With a linger time of 0, close() resets the connection.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx")

        async def call() -> None:
            http = ServiceHTTPClient(cluster, services=["payments"])
            options = {"body_producer": respond_in_part, "streaming_callback": lambda _: stack.close()}
            try:
                await http.fetch("http://payments/", method="POST", **options)
            finally:
                await http.close()

        with pytest.raises(ConnectionResetError):
            asyncio.run(call())


@pytest.mark.parametrize("kind", [dict, HTTPHeaders])
def test_fetch_sends_the_request_as_it_was_at_the_call(cluster: sync.Client, backend: Start, kind: type) -> None:
    server = backend()
    register(cluster, server.address)

    async def call() -> None:
        http = ServiceHTTPClient(cluster, services=["payments"])
        headers = kind()
        request = HTTPRequest("http://payments/", headers=headers)
        calls = []
        for user in ("ada", "bob"):
            headers["X-User"] = user
            request.user_agent = user
            calls.append(http.fetch(f"http://{server.address}/", headers=headers, user_agent=user))
            calls.append(http.fetch(request))
        responses = await asyncio.gather(*calls)
        await http.close()
        assert responses[0].request.headers["X-User"] == "ada"

    asyncio.run(call())
    sent = sorted((headers["X-User"], headers["User-Agent"]) for headers in server.headers)
    assert sent == [("ada", "ada")] * 2 + [("bob", "bob")] * 2


def test_cancelled_fetches_close_their_connections_and_log_nothing(
    cluster: sync.Client, backend: Start, caplog: pytest.LogCaptureFixture
) -> None:
    responsive = backend()

    async def call() -> None:
        http = ServiceHTTPClient(cluster, max_clients=1)
        accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        async with await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 0) as silent:
            url = f"http://127.0.0.1:{silent.sockets[0].getsockname()[1]}/"
            calls = [http.fetch(url), http.fetch(url)]  # The second one waits in the client's queue.
            await eventually(accepted.qsize)
            for each in calls:
                each.cancel()
            for _ in calls:
                reader, writer = await accepted.get()
                await reader.read()
                writer.close()
        await http.fetch(f"http://{responsive.address}/")
        await http.close()

    asyncio.run(call())
    assert [record.message for record in caplog.records if record.name.startswith("tornado")] == []


def test_unknown_option_is_rejected_when_the_client_is_created() -> None:
    with pytest.raises(TypeError, match="unexpected keyword argument 'timeout'"):
        ServiceHTTPClient(Service("shop"), timeout=5)
