"""A channel and streams without a server, for tests in virtual time. The test plays the server's part."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from google.protobuf.message import Message

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.wire.errors import GrpcError
from recipes import Client, Session
from recipes.client.transport.channel import Channel
from recipes.client.transport.keepalive import KeepaliveHub
from recipes.client.transport.settings import ChannelConfig
from recipes.client.transport.store_identity import StoreChange, StoreIdentity
from recipes.client.transport.watch import Subscription, WatchHub, WatchSink, WatchSpec
from recipes.errors import ClientError
from tests.support.processes import refusing_port
from tests.support.virtual_time import elapsed, settle

TTL = 10
GRANTED = rpc_pb2.LeaseGrantResponse(TTL=TTL)

REVISION = 10


def offline_client(**options: Any) -> Client:
    """Return a client without a server. The test replaces the methods that it needs."""
    return Client(f"127.0.0.1:{refusing_port()}", **options)


def fixed_random(value: float = 1.0) -> Any:
    """Return a random source without jitter: the default selects the longest delays, and the first endpoint."""
    return SimpleNamespace(random=lambda: value, randrange=lambda _: 0, uniform=max, seed=Mock())


def script(*outcomes: object) -> AsyncMock:
    """Return an async function with these outcomes in turn, the last one forever. ``times`` lists when it was called.

    An exception is raised, a function is called and awaited, and anything else is returned.
    """
    left = list(outcomes)

    async def next_outcome(*args: object, **options: object) -> object:
        function.times.append(elapsed())
        outcome = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(outcome, BaseException):
            raise outcome
        return await outcome() if isinstance(outcome, Callable) else outcome

    function = AsyncMock(side_effect=next_outcome, times=[])
    return function


def after(seconds: float, outcome: object) -> Callable[[], Any]:
    """Return an outcome for :func:`script` that takes time."""

    async def wait() -> object:
        await asyncio.sleep(seconds)
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    return wait


class Stream:
    """Records the requests of a stream and their times."""

    def __init__(self, connection: object) -> None:
        self.machine = connection
        self.received_bytes = 0
        self.opened_at = elapsed()
        self.sent: list[bytes] = []
        self.sent_at: list[float] = []
        self.is_cancelled = False
        self._responses: asyncio.Queue[bytes | GrpcError | None] = asyncio.Queue()

    def send(self, message: bytes) -> None:
        if self.is_cancelled:
            raise GrpcError(Code.CANCELLED, "cancelled")
        self.sent.append(message)
        self.sent_at.append(elapsed())

    async def recv(self) -> bytes | None:
        response = await self._responses.get()
        if isinstance(response, GrpcError):
            raise response
        return response

    def cancel(self) -> None:
        self.is_cancelled = True
        self._responses.put_nowait(GrpcError(Code.CANCELLED, "cancelled"))

    async def respond(self, response: Message | None) -> None:
        """Deliver a response, or the end of the stream."""
        self.received_bytes += 1
        self._responses.put_nowait(None if response is None else response.SerializeToString())
        await settle()

    async def fail(self, code: Code = Code.UNAVAILABLE, message: str = "connection lost") -> None:
        self._responses.put_nowait(GrpcError(code, message))
        await settle()


def scripted_channel() -> Mock:
    """Return a channel that appends each new stream to its ``streams``, unless ``refusals`` has an error to raise."""
    channel = Mock(spec=Channel, streams=[], refusals=[], is_unreachable=False, closed=False)
    channel.config = ChannelConfig.parse(f"127.0.0.1:{refusing_port()}")
    channel.open_connection = SimpleNamespace(silent_seconds=3.0, is_direct=True)
    channel.stream_failed.return_value = False
    channel.invalidate_token.return_value = False

    async def open_stream(path: bytes, **options: object) -> Stream:
        if channel.refusals:
            raise channel.refusals.pop(0)
        channel.streams.append(Stream(channel.open_connection))
        return channel.streams[-1]

    channel.stream.side_effect = open_stream
    return channel


class Granting:
    """A session whose grants have these outcomes, and whose hub only records calls."""

    def __init__(self, *outcomes: object) -> None:
        client = offline_client()
        self.hub = Mock(spec=KeepaliveHub)
        client._core.keepalives = lambda own_thread: self.hub
        self.grant = client.rpc.lease.grant = script(*outcomes)
        self.channel = client._core.channel = scripted_channel()
        self.channel.open_on = None
        self.session = Session(client, ttl=TTL)

    @property
    def requested(self) -> list[int]:
        return [call.args[0].ID for call in self.grant.call_args_list]

    @property
    def revoked(self) -> list[int]:
        return [call.args[0] for call in self.hub.revoke_soon.call_args_list]


class Sink(WatchSink):
    def __init__(self) -> None:
        self.calls: list[object] = []
        self.error: ClientError | None = None

    def on_started(self, revision: int) -> None:
        self.calls.append(f"started at {revision}")

    def on_events(self, events) -> None:
        self.calls.append([event.kv.mod_revision for event in events])

    def on_interrupted(self) -> None:
        self.calls.append("interrupted")

    def on_resumed(self) -> None:
        self.calls.append("resumed")

    def on_failed(self, error: ClientError) -> None:
        self.error = error

    def take(self) -> list[object]:
        calls, self.calls = self.calls, []
        return calls


class Server:
    """A hub, and the server's side of its latest stream."""

    def __init__(self) -> None:
        self.channel = scripted_channel()
        self.hub = WatchHub(self.channel, rng=fixed_random())
        self.store = self.hub._store = Mock(spec=StoreIdentity, record=None)
        self.store.check.return_value = StoreChange.NONE
        self.store.is_compacted.return_value = False

    @property
    def stream(self) -> Stream:
        return self.channel.streams[-1]

    def requests(self, kind: str) -> list:
        requests = map(rpc_pb2.WatchRequest.FromString, self.stream.sent)
        return [getattr(request, kind) for request in requests if request.HasField(kind)]

    @property
    def creates(self) -> list[rpc_pb2.WatchCreateRequest]:
        return self.requests("create_request")

    @property
    def cancelled_ids(self) -> list[int]:
        return [request.watch_id for request in self.requests("cancel_request")]

    async def add(self, key: bytes = b"k", start_revision: int = 0) -> Subscription:
        subscription = self.hub.add(WatchSpec(key), Sink(), start_revision)
        await settle()
        return subscription

    async def started(self, key: bytes = b"k") -> Subscription:
        subscription = await self.add(key)
        await self.respond(subscription, created=True)
        assert subscription.sink.take() == [f"started at {REVISION}"]
        return subscription

    async def respond(self, to: Subscription | int, *revisions: int, revision: int = REVISION, **fields) -> None:
        events = [kv_pb2.Event(kv=kv_pb2.KeyValue(mod_revision=each)) for each in revisions]
        watch_id = to if isinstance(to, int) else to.watch_id
        header = rpc_pb2.ResponseHeader(revision=revision)
        await self.stream.respond(rpc_pb2.WatchResponse(header=header, watch_id=watch_id, events=events, **fields))

    async def reject(self, reason: str) -> None:
        await self.respond(-1, created=True, canceled=True, cancel_reason=reason)
