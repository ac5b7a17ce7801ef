"""A real member on a simulated disk, and the connections to it. Clients speak HTTP/2 to it, as in production."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Mapping
from contextvars import Context
from random import Random
from types import SimpleNamespace
from typing import Any, TypeVar

from kvserver.api import build_methods
from kvserver.config import Config
from kvserver.node.service import NodeService
from kvserver.node.shell.driver import Driver, Measurements, result_or_error
from kvserver.proto.conventions import prefix_end
from kvserver.proto.kv_pb2 import Event
from kvserver.proto.rpc_pb2 import WatchResponse
from kvserver.wire.handlers import StreamMethod, UnaryMethod
from kvserver.wire.server import GrpcServer
from tests.campaigns.engine_model.follower import Follower
from tests.campaigns.engine_model.world import Process, VirtualLoop, World
from tests.support.member import make_member
from tests.support.simfs import SimFileSystem

T = TypeVar("T")

Methods = Mapping[bytes, UnaryMethod | StreamMethod]

CONFIG = Config(data_dir="/data", heartbeat_interval=500, election_timeout=2500)
"""Slow ticks, which would otherwise be most of a run's cost."""

HOST = "member.invalid"
FOLLOWER_HOST = "follower.invalid"

LATENCY_SECONDS = (0.0003, 0.004)


class _InlineExecutor:
    """A disk that takes no time."""

    is_quick = True

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def do(self, work: Callable[[], T]) -> T:
        return work()

    def submit(self, work: Callable[[], T], done: Callable[[T | Exception], None]) -> None:
        self._loop.call_soon(done, result_or_error(work))


class _EventSink:
    """Receives a watcher's events inside the member, without delay."""

    def __init__(self, receive: Callable[[list[Event]], None]) -> None:
        self._receive = receive

    def deliver(self, watch_ids: object, revision: int, events: list[bytes]) -> bool:
        self._receive(list(WatchResponse.FromString(b"".join(events)).events))
        return True


class Network:
    """The member, and the links between it and the processes.

    Attributes:
        endpoints: What the services connect to.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.member = Process(world, "member")
        self._cut_until: dict[Process, float] = {}
        self._refuses_until: dict[Process, float] = {}
        self._transports: list[_Transport] = []
        loop = self.member.loop
        clock = SimpleNamespace(monotonic=loop.time)
        self._driver = make_member(
            CONFIG,
            SimFileSystem(),
            rng=Random(0),
            loop=loop,
            clock=clock,
            log_executor=_InlineExecutor(loop),
            snapshot_executor=_InlineExecutor(loop),
            measurements=Measurements(),
            make_driver=Driver,
        )
        self._node = NodeService(
            self._driver.engine,
            clock=clock,
            rng=Random(0),
            request_bytes_max=1 << 20,
            txn_operations_max=128,
            bcrypt_cost=4,
        )
        self._methods = build_methods(self._node)
        self._servers = {HOST: GrpcServer(self._methods, clock=loop.time)}
        self.endpoints = [f"{HOST}:2379"]
        loop.call_soon(self._driver.start)

    def intercept(self, wrap: Callable[[Methods], Methods]) -> None:
        """Replace the member's methods. Call it before :meth:`add_follower`."""
        self._methods = wrap(self._methods)
        self._servers[HOST] = GrpcServer(self._methods, clock=self.member.loop.time)

    def add_follower(self) -> Follower:
        """Give the services a second endpoint."""
        follower = Follower(self.world, self._methods)
        self._servers[FOLLOWER_HOST] = GrpcServer(follower.methods, clock=self.member.loop.time)
        self.endpoints.append(f"{FOLLOWER_HOST}:2379")
        return follower

    def observe(self, prefix: str, receive: Callable[[list[Event]], None]) -> None:
        """Report each change under a prefix, when the member applies it."""
        first = prefix.encode()
        self._node.watch_stream(_EventSink(receive)).watch(first or b"\0", prefix_end(first))

    def cut(self, process: Process, seconds: float, *, resets: bool) -> None:
        """Cut a process off: reset its connections and refuse new ones, or else hold its packets back."""
        ends = self._refuses_until if resets else self._cut_until
        ends[process] = max(ends.get(process, 0), self.world.now + seconds)
        if resets:
            for transport in self._transports:
                if transport.client is process:
                    transport.reset()

    def reachable_at(self, process: Process) -> float:
        """Return when the last outage of a process ends."""
        return max(self._cut_until.get(process, 0), self._refuses_until.get(process, 0))

    def arrival(self, client: Process) -> float:
        """Return when a packet to or from a client arrives."""
        return max(self.world.now, self._cut_until.get(client, 0)) + self.world.rng.uniform(*LATENCY_SECONDS)

    async def reach(self, client: Process) -> None:
        """Wait for one round trip, or raise ``ConnectionRefusedError``."""
        await asyncio.sleep(self.arrival(client) - self.world.now)
        if self.world.now < self._refuses_until.get(client, 0):
            raise ConnectionRefusedError

    async def connect(
        self, loop: VirtualLoop, create: Callable[[], asyncio.Protocol], host: str
    ) -> tuple[Any, asyncio.Protocol]:
        """Do what ``loop.create_connection`` does."""
        if host not in self._servers:
            raise OSError(f"no route to {host}")
        await self.reach(loop.process)
        near = _Transport(self, loop, loop.process, create())
        far = _Transport(self, self.member.loop, loop.process, self._servers[host].protocol())
        near.peer = far
        far.peer = near
        self._transports += [near, far]
        loop.process.at_exit.append(near.close)
        self.member.loop.call_soon(far.protocol.connection_made, far, context=Context())
        near.protocol.connection_made(near)
        return near, near.protocol


class _Transport(asyncio.Transport):
    """One end of a connection."""

    peer: _Transport

    def __init__(self, network: Network, loop: VirtualLoop, client: Process, protocol: asyncio.Protocol) -> None:
        super().__init__({"socket": SimpleNamespace(family=socket.AF_UNSPEC), "peername": (client.name, 0)})
        self.client = client
        self.protocol = protocol
        self._network = network
        self._loop = loop
        self._is_closed = False
        self._last_arrival = 0.0
        self._context = Context()

    def write(self, data: bytes) -> None:
        if not self._is_closed:
            self._send(self.peer._receive, data)

    def close(self) -> None:
        if not self._is_closed:
            self._send(self.peer.reset)
            self._end(None)

    abort = close

    def reset(self) -> None:
        """End the connection from outside. What is in flight is lost."""
        if not self._is_closed:
            self._end(ConnectionResetError())

    def is_closing(self) -> bool:
        return self._is_closed

    def can_write_eof(self) -> bool:
        return False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: writes never block."""

    def _send(self, deliver: Callable[..., None], *data: bytes) -> None:
        self._last_arrival = max(self._last_arrival, self._network.arrival(self.client))
        self.peer._loop.call_at(self._last_arrival, deliver, *data, context=self.peer._context)

    def _receive(self, data: bytes) -> None:
        if not self._is_closed:
            self.protocol.data_received(data)

    def _end(self, error: Exception | None) -> None:
        self._is_closed = True
        self._loop.call_soon(self.protocol.connection_lost, error, context=self._context)
