"""``http_status`` for each kind of failure, with each client library and each way of reading a response."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import grpc
import pytest

from kvserver.errors import Code
from recipes import Client, VersionSplit, sync
from recipes.errors import ClientError, http_status
from recipes.integrations.grpc import AsyncChannel, Channel
from tests.recipes.integrations.backends import LIBRARIES, Backend, calling
from tests.recipes.integrations.conftest import register
from tests.recipes.integrations.grpc_server import IGNORE_POLLING_THREAD, Server
from tests.support.processes import refusing_port

pytestmark = [pytest.mark.slow, IGNORE_POLLING_THREAD]

URL = "http://payments/"

SHORT = 0.1
"""A timeout that is meant to expire."""

HTTP = [*LIBRARIES, *(f"{library} stream" for library in LIBRARIES)]
GRPC = [
    *(f"grpc {style}" for style in ("call", "result", "exception", "stream", "upload", "wait_for_ready")),
    *(f"grpc-async {style}" for style in ("call", "stream", "read", "upload", "wait_for_ready")),
]

STATUSES: list[tuple[str, list[str], int | None]] = [
    ("no instance", HTTP + GRPC, 503),
    ("refused", HTTP + GRPC, 503),
    ("silent host", LIBRARIES + GRPC, 503),
    ("drop", HTTP, 503),
    ("truncate", HTTP, 503),
    ("garbage", HTTP, 503),
    ("hang", LIBRARIES, 503),
    ("stall", LIBRARIES, 503),
    ("unknown host", HTTP, None),
    ("UNAVAILABLE", GRPC, 503),
    ("DEADLINE_EXCEEDED", GRPC, 503),
    ("UNKNOWN", GRPC, None),
    ("INTERNAL", GRPC, None),
    ("DATA_LOSS", GRPC, None),
    ("NOT_FOUND", GRPC, None),
]
"""A failure, the clients that can have it, and its status. Capitals name the code with which a gRPC server responds."""


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture(autouse=True)
def _patient_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    """On an overloaded machine, a suggestion or a healthy instance must not be skipped."""
    monkeypatch.setattr("recipes.discovery.internals.LOOKUP_SECONDS", 60)
    monkeypatch.setattr("recipes.discovery.routing.grpc_call.CONNECT_SECONDS_MAX", 60)


def start_instance(failure: str, stack: ExitStack) -> str:
    """Return the address of an instance that fails in this way."""
    if failure == "refused":
        return f"127.0.0.1:{refusing_port()}"
    if failure == "silent host":  # A listener whose queue is full does not answer further connection attempts.
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(listener.getsockname()))
        return f"127.0.0.1:{listener.getsockname()[1]}"
    server = Server() if failure.isupper() else Backend(failure)
    stack.callback(server.stop)
    return server.address


def call_http(cluster: sync.Client, library: str, style: str, failure: str) -> None:
    options: dict[str, Any] = {}
    if failure in ("silent host", "hang", "stall"):
        timeout = aiohttp.ClientTimeout(total=SHORT) if library == "aiohttp" else SHORT
        options["request_timeout" if library == "tornado" else "timeout"] = timeout
    # The view is open already, so that the short timeout does not expire while the name is resolved.
    with sync.Registry(cluster).discover("payments") as view, calling(library, cluster, [view]) as caller:
        url = "http://nowhere/" if failure == "unknown host" else URL
        if style == "stream":
            caller.download(url)
        else:
            caller.send("GET", url, **options)


def call_grpc(cluster: sync.Client, style: str, request: bytes, options: dict[str, Any]) -> None:
    with Channel(cluster, "payments") as channel:
        get = channel.unary_unary("/t.Stock/Get")
        if style == "result":
            get.future(request, **options).result()
        elif style == "exception":
            raise get.future(request, **options).exception()
        elif style == "stream":
            list(channel.unary_stream("/t.Stock/Split")(request, **options))
        elif style == "upload":
            channel.stream_unary("/t.Stock/Join")(iter([request]), **options)
        else:
            get(request, **options)


async def call_grpc_async(cluster: sync.Client, style: str, request: bytes, options: dict[str, Any]) -> None:
    async with AsyncChannel(cluster, "payments") as channel:
        split = partial(channel.unary_stream("/t.Stock/Split"), request, **options)
        if style == "stream":
            await anext(aiter(split()))
        elif style == "read":
            await split().read()
        elif style == "upload":
            await channel.stream_unary("/t.Stock/Join")(iter([request]), **options)
        else:
            await channel.unary_unary("/t.Stock/Get")(request, **options)


def call(cluster: sync.Client, client: str, failure: str) -> None:
    library, _, style = client.partition(" ")
    if not library.startswith("grpc"):
        call_http(cluster, library, style, failure)
        return
    waits_for_ready = style == "wait_for_ready"
    never_ends = failure == "silent host" or (waits_for_ready and not failure.isupper())
    options = {"timeout": SHORT if never_ends else 60, "wait_for_ready": waits_for_ready}
    if library == "grpc":
        call_grpc(cluster, style, failure.encode(), options)
    else:
        asyncio.run(call_grpc_async(cluster, style, failure.encode(), options))


def error_of(function: Callable[..., object], *args: object) -> Exception:
    try:
        function(*args)
    except Exception as error:
        return error
    pytest.fail("the call has succeeded")


@pytest.mark.parametrize(
    ("failure", "client", "status"),
    [(failure, client, status) for failure, clients, status in STATUSES for client in clients],
)
def test_status_of_a_failed_call(
    cluster: sync.Client, stack: ExitStack, failure: str, client: str, status: int | None
) -> None:
    if failure not in ("no instance", "unknown host"):
        register(cluster, start_instance(failure, stack))
    error = error_of(call, cluster, client, failure)
    assert http_status(error) == status, repr(error)
    if failure.isupper():
        assert isinstance(error, grpc.RpcError)
        assert error.code().name == failure
    if failure == "unknown host":
        assert "DNS does not know the name" in str(error)


@pytest.mark.parametrize("library", LIBRARIES)
def test_version_without_a_share_gets_neither_a_retry_nor_the_calls_of_one_that_is_down(
    cluster: sync.Client, backend: Callable[..., Backend], library: str
) -> None:
    rolled_back = backend()
    stable = {"address": f"127.0.0.1:{refusing_port()}", "version": "1"}
    cluster.put("services/payments/old", stable)
    cluster.put("services/payments/new", {"address": rolled_back.address, "version": "2"})
    view = sync.Registry(cluster).discover("payments", strategy=VersionSplit({"2": 0}))
    with view, calling(library, cluster, [view]) as caller:
        assert http_status(error_of(caller.send, "GET", URL)) == 503
        cluster.put("services/payments/old", stable | {"status": "down"})
        view.wait_for(lambda _: len(view.available) == 1)
        error = error_of(caller.send, "GET", URL)
    assert (http_status(error), rolled_back.received) == (503, [])
    assert "only versions with a share of 0 % are up" in str(error)


@pytest.mark.parametrize("client", [*LIBRARIES, "grpc call", "grpc result", "grpc-async call"])
@pytest.mark.parametrize(("registered", "is_suggested"), [("payment", True), ("shipments", False)])
def test_error_suggests_a_similar_service(
    cluster: sync.Client, client: str, registered: str, is_suggested: bool
) -> None:
    register(cluster, "127.0.0.1:1", service=registered)
    text = str(error_of(call, cluster, client, "no instance"))
    assert "0 registered, none up" in text
    assert (f"did you mean {registered!r}?" in text) == is_suggested


@pytest.mark.parametrize("library", LIBRARIES)
def test_error_for_an_unlisted_name_suggests_a_similar_service(cluster: sync.Client, library: str) -> None:
    register(cluster, "127.0.0.1:1", service="stock")
    with calling(library, cluster) as caller:
        text = str(error_of(caller.send, "GET", "http://stokc/"))
    assert "DNS does not know the name either; did you mean 'stock'?" in text


def test_denied_search_for_a_similar_service_is_not_repeated_and_keeps_the_status(
    cluster: sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    denied = AsyncMock(side_effect=ClientError(Code.PERMISSION_DENIED, "etcdserver: permission denied"))
    with sync.Registry(cluster).discover("payments") as view, calling("httpx", cluster, [view]) as caller:
        monkeypatch.setattr(Client, "range", denied)
        errors = [error_of(caller.send, "GET", URL) for _ in range(2)]
    assert [http_status(error) for error in errors] == [503, 503]
    assert denied.await_count == 1
