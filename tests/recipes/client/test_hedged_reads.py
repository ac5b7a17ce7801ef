"""Reads whose responses arrive slowly. The tests write the servers' frames and run each health check themselves."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
import pytest_asyncio
from hpack import Encoder

from kvserver.wire.client import GrpcConnection, GrpcError, UnaryFuture
from kvserver.wire.limits import WireLimits
from recipes.client.transport import health_check
from recipes.client.transport.health_check import ServerHealthCheck
from recipes.client.transport.hold_down import HoldDown
from tests.kvserver.wire.raw import DATA, HEADERS, PING, frame, message, settings
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

RANGE = b"/etcdserverpb.KV/Range"
RESPONSE = message(bytes(10_000))


class Member:
    """A connection without a socket, and the server's side of its first call."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.connection = GrpcConnection(loop, loop.create_future(), "test:1", "http", WireLimits(), None, 10)
        self.connection.data_received(settings())
        self._encoder = Encoder()
        self._sent = 0

    def send(self, size: int) -> None:
        """Send the next part of the response."""
        if not self._sent:
            self._headers(4, {":status": "200", "content-type": "application/grpc"})
        self.connection.data_received(frame(DATA, 0, 1, RESPONSE[self._sent : self._sent + size]))
        self._sent += size
        if self._sent >= len(RESPONSE):
            self._headers(5, {"grpc-status": "0"})

    def fail(self, stream_id: int = 1) -> None:
        self._headers(5, {":status": "200", "grpc-status": "14", "grpc-message": "etcdserver: no leader"}, stream_id)

    def acknowledge_ping(self) -> None:
        self.connection.data_received(frame(PING, 1, 0, bytes(8)))

    def _headers(self, flags: int, fields: dict[str, str], stream_id: int = 1) -> None:
        self.connection.data_received(frame(HEADERS, flags, stream_id, self._encoder.encode(fields)))


class Cluster:
    """A pending read on the first of two members."""

    def __init__(self) -> None:
        self.first = Member()
        self.second = Member()
        self.leave = Mock()
        self.health = ServerHealthCheck(self._elsewhere, HoldDown(random.Random()), tuple, self.leave, self.leave)
        self.health.follow(self.first.connection)
        self.read = self.start_read()

    def start_read(self) -> UnaryFuture:
        read = self.first.connection.unary(RANGE, b"", timeout_seconds=600)
        read.request = (RANGE, b"")
        return read

    async def _elsewhere(self, _: GrpcConnection) -> GrpcConnection:
        return self.second.connection

    async def check(self, times: int = 1) -> int:
        """Run health checks, and return how many copies are pending on the second member."""
        for _ in range(times):
            self.health._check()
            await asyncio.gather(*self.health._hedged_reads)
        return self.second.connection.stream_count


@pytest_asyncio.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(health_check, "CHECK_SECONDS", 600)
    cluster = Cluster()
    yield cluster
    await cluster.health.close()


async def test_nothing_is_hedged_while_a_response_is_arriving(cluster: Cluster) -> None:
    # The response to this second read is queued behind the response that is still arriving.
    cluster.start_read()
    for _ in range(5):
        cluster.first.send(1000)
        assert await cluster.check() == 0
    cluster.leave.assert_not_called()


@pytest.mark.parametrize("size", [1000, len(RESPONSE)], ids=["in parts", "whole"])
async def test_only_message_data_counts_as_a_delivery(cluster: Cluster, size: int) -> None:
    rejected = cluster.start_read()
    cluster.first.acknowledge_ping()
    cluster.first.fail(rejected.stream_id)
    assert rejected.exception()
    assert cluster.first.connection.seconds_since_message == math.inf
    cluster.first.send(size)
    assert cluster.first.connection.seconds_since_message < math.inf


async def test_read_is_hedged_when_its_response_stalls(cluster: Cluster) -> None:
    cluster.first.send(1000)
    assert await cluster.check(3) == 1
    cluster.second.send(len(RESPONSE))
    assert await cluster.read == RESPONSE[5:]
    cluster.leave.assert_called_once()


async def test_hedge_is_cancelled_when_the_first_response_begins_to_arrive(cluster: Cluster) -> None:
    assert await cluster.check(2) == 1
    cluster.first.send(1000)
    assert await cluster.check() == 0


async def test_hedge_is_cancelled_when_the_read_ends(cluster: Cluster) -> None:
    assert await cluster.check(2) == 1
    cluster.read.cancel()
    # Let the read's done callbacks run.
    await asyncio.sleep(0)
    assert cluster.second.connection.stream_count == 0


async def test_read_is_hedged_at_failover_and_given_up_if_that_fails(cluster: Cluster) -> None:
    cluster.health.on_failover()
    assert await cluster.check() == 1
    cluster.second.fail()
    with pytest.raises(GrpcError, match="failed over"):
        await cluster.read


@pytest.mark.parametrize("symptom", ["hangs", "is rejected"])
async def test_overdue_write_leaves_a_member_that_answers_pings_if_a_test_read_fails(
    cluster: Cluster, symptom: str
) -> None:
    write = cluster.read
    write.request = None
    write.resend_at = 0.0
    assert await cluster.check(2) == 0
    cluster.first.acknowledge_ping()
    if symptom == "hangs":
        assert await cluster.check() == 1
        cluster.second.send(len(RESPONSE))
    else:
        cluster.first.fail(cluster.first.connection.last_call)
    await eventually(lambda: cluster.leave.called)
    cluster.health.on_failover()
    with pytest.raises(GrpcError, match="failed over"):
        await write


async def test_server_is_tested_once_when_it_falls_silent_after_a_call(cluster: Cluster) -> None:
    connection = cluster.first.connection
    watch = connection.stream(b"/etcdserverpb.Watch/Watch")
    cluster.first.send(len(RESPONSE))
    await cluster.check(2)
    assert connection.last_call == watch.stream_id + 2
    cluster.first.fail(connection.last_call)
    await cluster.check(5)
    assert connection.last_call == watch.stream_id + 2


async def test_time_to_answer_a_ping_begins_when_the_loop_has_written_it(cluster: Cluster, monkeypatch) -> None:
    cluster.read.request = None
    await cluster.check()
    # Simulate a program that blocks the event loop for a whole check interval.
    monkeypatch.setattr(health_check, "CHECK_SECONDS", 0)
    cluster.health._check()
    assert cluster.health._pinged
    monkeypatch.setattr(health_check, "CHECK_SECONDS", 600)
    for _ in range(3):
        await asyncio.sleep(0)
    cluster.leave.assert_not_called()
    await cluster.check()
    cluster.leave.assert_called_once()
