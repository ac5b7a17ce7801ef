"""The same client code on a plain grpcio channel and on ours. What it observes must agree."""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import grpc
import pytest
from opentelemetry import trace
from opentelemetry.instrumentation.grpc import GrpcAioInstrumentorClient, GrpcInstrumentorClient
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from recipes import sync
from recipes.integrations.grpc import AsyncChannel, Channel
from tests.recipes.integrations.conftest import register
from tests.recipes.integrations.grpc_server import IGNORE_POLLING_THREAD, Server
from tests.support.processes import refusing_port
from tests.support.telemetry import reset_providers
from tests.support.waiting import eventually, until

pytestmark = [IGNORE_POLLING_THREAD, pytest.mark.slow]

Code = grpc.StatusCode
METADATA = (("x-user", "ada"), ("x-key-bin", b"\x00\xff"))
KINDS = {"unary_unary": "Get", "unary_stream": "Split", "stream_unary": "Join", "stream_stream": "Chat"}
NO_PROXY = [("grpc.enable_http_proxy", 0)]


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    started = Server()
    yield started
    started.stop()


def start(channel: Any, kind: str, text: bytes, style: str = "__call__", **options: Any) -> Any:
    """Call the method of a kind as a generated stub does."""
    method = getattr(channel, kind)(f"/t.Stock/{KINDS[kind]}", bytes, bytes, _registered_method=True)
    return getattr(method, style)(iter(text.split()) if kind.startswith("stream") else text, **options)


def describe(error: BaseException) -> object:
    if not isinstance(error, grpc.RpcError):
        return type(error)
    # grpcio's own details vary with the phase in which the call failed.
    is_from_server = error.details() == "as requested"
    return error.code(), is_from_server, list(error.trailing_metadata() or ())


def outcome(action: Callable[..., Any], *args: Any, **options: Any) -> Any:
    try:
        return action(*args, **options)
    except Exception as error:
        return describe(error), isinstance(error, grpc.Call), isinstance(error, grpc.Future)


async def async_outcome(awaitable: Any) -> Any:
    try:
        return await awaitable
    except (Exception, asyncio.CancelledError) as error:
        return describe(error), isinstance(error, grpc.aio.AioRpcError)


def status(call: Any) -> object:
    flags = (call.done(), call.running(), call.is_active(), call.cancelled(), call.cancel())
    return call.code(), flags, list(call.initial_metadata()), list(call.trailing_metadata())


async def async_status(call: Any) -> object:
    code = await call.code()
    flags = (call.done(), call.cancel())
    initial = list(await call.initial_metadata())
    # grpc.aio drops the initial metadata if an error status overtakes it.
    return code, flags, initial if code is Code.OK else None, list(await call.trailing_metadata())


async def collect(call: Any) -> Any:
    return [response async for response in call] if hasattr(call, "read") else await call


def broken_requests() -> Iterator[bytes]:
    yield from ()
    raise OSError("cannot read the upload")


# Scenarios for blocking channels. Each yields what it observes.


def four_kinds(channel: Any, server: Server) -> Iterator[object]:
    for text in (b"a b", b"NOT_FOUND", b"UNAVAILABLE"):
        for kind in ("unary_stream", "stream_stream"):
            stream = start(channel, kind, text, metadata=METADATA, compression=grpc.Compression.Gzip)
            yield outcome(list, stream), status(stream), stream.time_remaining()
        for kind in ("unary_unary", "stream_unary"):
            future = start(channel, kind, text, "future", metadata=METADATA)
            yield outcome(future.result), status(future), future.exception() is None, future.traceback() is None
            yield outcome(start, channel, kind, text, metadata=METADATA)


def with_call(channel: Any, server: Server) -> Iterator[object]:
    for kind in ("unary_unary", "stream_unary"):
        response, call = start(channel, kind, b"a b", "with_call", metadata=METADATA)
        yield response, status(call)
    yield channel.unary_unary("/t.Stock/Get", None, None, True)(b"a", 60, METADATA, None, True, None)


def deadlines(channel: Any, server: Server) -> Iterator[object]:
    hang = channel.unary_unary("/t.Stock/Hang")
    for timeout in (0.02, 0, -1):
        yield outcome(hang, b"", timeout), outcome(hang.future(b"", timeout).result)
    yield outcome(list, channel.unary_stream("/t.Stock/Watch")(b"", timeout=0.02))


def cancellation(channel: Any, server: Server) -> Iterator[object]:
    future = channel.unary_unary("/t.Stock/Hang").future(b"", timeout=600)
    ended: list[object] = []
    future.add_done_callback(lambda done: ended.append(done is future))
    yield future.add_callback(lambda: ended.append(True)), outcome(future.result, 0), 0 < future.time_remaining() <= 600
    yield future.done(), future.cancel(), status(future), outcome(future.result), outcome(future.exception)
    until(lambda: ended == [True, True])
    stream = channel.unary_stream("/t.Stock/Watch")(b"")
    yield next(stream), stream.cancel(), outcome(next, stream), status(stream)


def abandoned_stream(channel: Any, server: Server) -> Iterator[object]:
    yield next(channel.unary_stream("/t.Stock/Watch")(b""))
    until(lambda: not server.hanging)


def callers_errors(channel: Any, server: Server) -> Iterator[object]:
    yield outcome(channel.unary_unary("/t.Stock/Get", lambda _: 1 / 0).future, b"a")
    yield outcome(channel.unary_unary("/t.Stock/Get", None, lambda _: 1 / 0), b"a")
    yield outcome(channel.stream_unary("/t.Stock/Join"), broken_requests())
    yield outcome(channel.unary_unary("/t.Stock/Get"), b"a", metadata=[("Upper Case", "a")])
    yield outcome(channel.unary_unary("/t.Stock/Missing"), b"a")


def readiness(channel: Any, server: Server) -> Iterator[object]:
    yield grpc.channel_ready_future(channel).result(60)


class Recorder(
    grpc.UnaryUnaryClientInterceptor,
    grpc.UnaryStreamClientInterceptor,
    grpc.StreamUnaryClientInterceptor,
    grpc.StreamStreamClientInterceptor,
):
    def __init__(self) -> None:
        self.seen: list[object] = []

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        call = continuation(details._replace(metadata=METADATA), request)
        self.seen.append((details.method, isinstance(call, grpc.Call), isinstance(call, grpc.Future)))
        return call

    intercept_unary_stream = intercept_stream_unary = intercept_stream_stream = intercept_unary_unary


def interceptors(channel: Any, server: Server) -> Iterator[object]:
    recorder = Recorder()
    yield from four_kinds(grpc.intercept_channel(channel, recorder), server)
    yield recorder.seen


def waiting_for_ready(channel: Any, server: Server) -> Iterator[object]:
    get = channel.unary_unary("/t.Stock/Get")
    yield outcome(get, b"a", timeout=0.05, wait_for_ready=True)
    future = get.future(b"a", wait_for_ready=True)
    yield outcome(future.result, 0.02), future.cancel(), status(future), outcome(future.result)


# Scenarios for async channels.


async def async_four_kinds(channel: Any, server: Server) -> AsyncIterator[object]:
    for text in (b"a b", b"NOT_FOUND", b"UNAVAILABLE"):
        for kind in KINDS:
            call = start(channel, kind, text, metadata=METADATA)
            yield isinstance(call, getattr(grpc.aio, f"{kind.title().replace('_', '')}Call"))
            # A write that races the server's abort can replace the status with INTERNAL, on any grpc.aio channel.
            if text == b"a b" or kind.startswith("unary"):
                yield await async_outcome(collect(call)), await async_status(call)
            else:
                yield await call.code() is Code.OK


async def async_read_and_write(channel: Any, server: Server) -> AsyncIterator[object]:
    chat = channel.stream_stream("/t.Stock/Chat")(None, 600, METADATA)
    await chat.wait_for_connection()
    await chat.write(b"a")
    yield await chat.read(), list(await chat.initial_metadata()), 0 < chat.time_remaining() <= 600
    await chat.done_writing()
    yield await chat.read() is grpc.aio.EOF, await async_status(chat), await async_outcome(chat.write(b"b"))

    async def requests() -> AsyncIterator[bytes]:
        yield b"a"

    yield await channel.stream_unary("/t.Stock/Join")(request_iterator=requests())
    yield await async_outcome(channel.stream_unary("/t.Stock/Join")(broken_requests()))


async def async_two_loops(channel: Any, server: Server) -> AsyncIterator[object]:
    call = start(channel, "unary_stream", b"a b c")
    async for response in call:
        yield response
        break
    gc.collect(1)
    yield await collect(call)


async def async_deadlines(channel: Any, server: Server) -> AsyncIterator[object]:
    for timeout in (0.02, 0):
        yield await async_outcome(channel.unary_unary("/t.Stock/Hang")(b"", timeout=timeout))
        yield await async_outcome(collect(channel.unary_stream("/t.Stock/Watch")(b"", timeout=timeout)))


async def async_cancellation(channel: Any, server: Server) -> AsyncIterator[object]:
    call = channel.unary_unary("/t.Stock/Hang")(b"")
    ended: list[object] = []
    call.add_done_callback(lambda done: ended.append(done is call))
    yield call.done(), call.cancel(), call.cancelled(), call.done(), await async_outcome(call)
    yield await async_status(call), await call.details()
    await eventually(lambda: ended == [True])
    stream = channel.unary_stream("/t.Stock/Watch")(b"")
    yield await stream.read(), await async_outcome(asyncio.wait_for(stream.read(), 0.01))
    yield stream.cancelled(), await async_status(stream), await async_outcome(stream.read())


async def async_readiness(channel: Any, server: Server) -> AsyncIterator[object]:
    while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
        await channel.wait_for_state_change(state)
    await channel.channel_ready()
    yield channel.get_state()


async def async_unreachable(channel: Any, server: Server) -> AsyncIterator[object]:
    for kind in ("unary_unary", "unary_stream"):
        call = start(channel, kind, b"a")
        yield await async_outcome(collect(call)), await async_status(call)
    for kind in ("stream_unary", "stream_stream"):
        yield await getattr(channel, kind)(f"/t.Stock/{KINDS[kind]}")().code()
    yield await async_outcome(start(channel, "unary_unary", b"a", timeout=0.05, wait_for_ready=True))


# The tests, which compare what each scenario observes on our channel and on grpcio's.


def compare(cluster: sync.Client, address: str, observe: Callable[[Any], list[object]]) -> list[object]:
    """Run client code on both channels. Ours runs it again, since a connected channel takes another path."""
    register(cluster, address)
    with grpc.insecure_channel(address, NO_PROXY) as plain, Channel(cluster, "payments") as ours:
        expected = observe(plain)
        assert observe(ours) == expected
        assert observe(ours) == expected
    return expected


async def async_compare(cluster: sync.Client, address: str, observe: Callable[[Any], Any], **options: Any) -> Any:
    register(cluster, address)
    plain = grpc.aio.insecure_channel(address, NO_PROXY, **options)
    async with plain, AsyncChannel(cluster, "payments", **options) as ours:
        expected = await observe(plain)
        assert await observe(ours) == expected
        assert await observe(ours) == expected
    return expected


@pytest.mark.parametrize(
    "scenario",
    [four_kinds, with_call, deadlines, cancellation, abandoned_stream, callers_errors, readiness, interceptors],
)
def test_blocking_channel_calls_behave_like_plain_grpcio(cluster: sync.Client, server: Server, scenario: Any) -> None:
    compare(cluster, server.address, lambda channel: list(scenario(channel, server)))


@pytest.mark.parametrize("scenario", [four_kinds, interceptors, waiting_for_ready])
def test_blocking_channel_calls_to_a_closed_port_fail_like_plain_grpcio(
    cluster: sync.Client, server: Server, scenario: Any
) -> None:
    compare(cluster, f"127.0.0.1:{refusing_port()}", lambda channel: list(scenario(channel, server)))


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "scenario",
    [
        async_four_kinds,
        async_read_and_write,
        async_two_loops,
        async_deadlines,
        async_cancellation,
        async_readiness,
        async_unreachable,
    ],
)
async def test_async_channel_calls_behave_like_plain_grpcio(
    cluster: sync.Client, server: Server, scenario: Any
) -> None:
    address = f"127.0.0.1:{refusing_port()}" if scenario is async_unreachable else server.address
    await async_compare(cluster, address, lambda channel: drain(scenario(channel, server)))


async def drain(observations: AsyncIterator[object]) -> list[object]:
    return [each async for each in observations]


@pytest.mark.asyncio
async def test_async_channel_interceptors_behave_like_plain_grpcio(cluster: sync.Client, server: Server) -> None:
    class Fallback(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
            call = await continuation(details, request)
            return call if await call.code() is Code.OK else b"fallback"

    async def observe(channel: Any) -> Any:
        return await start(channel, "unary_unary", b"a")

    for address, expected in ((server.address, b"a"), (f"127.0.0.1:{refusing_port()}", b"fallback")):
        assert await async_compare(cluster, address, observe, interceptors=[Fallback()]) == expected


def test_grpc_channel_close_cancels_running_and_waiting_calls(cluster: sync.Client, server: Server) -> None:
    for address in (server.address, f"127.0.0.1:{refusing_port()}"):
        register(cluster, address)
        for channel in (grpc.insecure_channel(address, NO_PROXY), Channel(cluster, "payments")):
            with channel:
                future = channel.unary_unary("/t.Stock/Hang").future(b"", wait_for_ready=True)
                if address == server.address:
                    until(lambda: server.hanging)
            assert future.code() is Code.CANCELLED
            until(lambda: not server.hanging)


@pytest.mark.asyncio
async def test_async_grpc_channel_close_lets_calls_finish_within_the_grace_period(
    cluster: sync.Client, server: Server
) -> None:
    register(cluster, server.address)
    channel = AsyncChannel(cluster, "payments")
    call = start(channel, "unary_unary", b"a")
    await channel.close(60)
    assert await call == b"a"


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    """Turns on OpenTelemetry's instrumentation of gRPC clients."""
    reset_providers(monkeypatch)
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    instrumentors = [GrpcInstrumentorClient(), GrpcAioInstrumentorClient()]
    for instrumentor in instrumentors:
        instrumentor.instrument()
    yield exporter
    for instrumentor in instrumentors:
        instrumentor.uninstrument()


def children(spans: InMemorySpanExporter, parent: Any) -> list[Any]:
    """Return the name and status code of the finished client spans under a span."""
    found = [span for span in spans.get_finished_spans() if span.parent == parent.get_span_context()]
    return sorted((span.name, (span.attributes or {})["rpc.grpc.status_code"]) for span in found)


@pytest.mark.parametrize("is_up", [True, False])
def test_blocking_channel_is_traced_by_opentelemetry_like_plain_grpcio(
    cluster: sync.Client, server: Server, spans: InMemorySpanExporter, is_up: bool
) -> None:
    def observe(channel: Any) -> list[object]:
        with trace.get_tracer("app").start_as_current_span("request") as parent:
            seen = [
                outcome(start(channel, "unary_unary", b"a", "future").result),
                outcome(start, channel, "unary_unary", b"NOT_FOUND")[0][0],
                outcome(list, start(channel, "unary_stream", b"a b")),
                outcome(start, channel, "stream_unary", b"a b"),
                outcome(list, start(channel, "stream_stream", b"a b")),
            ]
        until(lambda: len(children(spans, parent)) == len(seen), lambda: str(children(spans, parent)))
        return [*seen, children(spans, parent)]

    compare(cluster, server.address if is_up else f"127.0.0.1:{refusing_port()}", observe)


@pytest.mark.asyncio
async def test_async_channel_is_traced_by_opentelemetry_like_plain_grpcio(
    cluster: sync.Client, server: Server, spans: InMemorySpanExporter
) -> None:
    async def observe(channel: Any) -> list[object]:
        seen = []
        with trace.get_tracer("app").start_as_current_span("request") as parent:
            for kind in KINDS:
                call = start(channel, kind, b"a b")
                seen.append(await collect(call))
                metadata = await call.initial_metadata()
                assert f"{parent.get_span_context().trace_id:032x}" in metadata["traceparent"]
        await eventually(lambda: len(children(spans, parent)) == len(seen))
        return [*seen, children(spans, parent)]

    await async_compare(cluster, server.address, observe)


def parameters(function: Any) -> list[object]:
    return [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]


@pytest.mark.parametrize(("ours", "api"), [(Channel, grpc), (AsyncChannel, grpc.aio)])
def test_channel_method_signatures_match_grpcio(cluster: sync.Client, ours: Any, api: Any) -> None:
    channel = ours(cluster, "payments")
    pairs = [(channel, api.Channel)]
    for kind in KINDS:
        base = getattr(api, f"{kind.title().replace('_', '')}MultiCallable")
        pairs.append((getattr(channel, kind)("/t.Stock/Get"), base))
    for instance, base in pairs:
        assert isinstance(instance, base)
        for name in base.__abstractmethods__:
            assert parameters(getattr(type(instance), name)) == parameters(getattr(base, name)), (base, name)
