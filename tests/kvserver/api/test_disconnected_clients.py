"""A call ends when its client has gone, whenever that happens. A write that has fully arrived is still executed."""

from __future__ import annotations

import asyncio
from contextlib import closing
from http.client import HTTPResponse
from socket import SHUT_WR, socket

import pytest
from google.protobuf.message import Message

from kvserver.proto import election_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.web import connections
from tests.kvserver.api.running_member import LEASE, Member, post, running
from tests.kvserver.web.transports import Grpc, Http1, Http2
from tests.support.certificates import TestAuthority
from tests.support.platforms import needs_linux
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, needs_linux("POLLRDHUP")]

WATCH = pb.WatchRequest(create_request={"key": b"idle"})
WAITING_LOCK = lock_pb2.LockRequest(name=b"name", lease=LEASE)
WAITING_KEY = b"name/%x" % LEASE


@pytest.fixture(autouse=True)
def frequent_sweeps(monkeypatch):
    monkeypatch.setattr(connections, "SWEEP_SECONDS", 0.005)


def http_request(route: str, request: Message) -> bytes:
    return post(route.encode(), Http1().encode(request))


async def send_and_leave(member: Member, data: bytes) -> None:
    """Send bytes and disconnect, before the server has read any of them."""
    with await member.connect(member.tls) as client:
        client.sendall(data)


async def read_key(member: Member, key: bytes) -> pb.RangeResponse:
    return pb.RangeResponse.FromString(await member.call("KV/Range", pb.RangeRequest(key=key, count_only=True)))


async def has_key(member: Member, key: bytes) -> bool:
    return (await read_key(member, key)).count == 1


async def lacks_key(member: Member, key: bytes) -> bool:
    return not await has_key(member, key)


@pytest.mark.parametrize(
    ("transport", "has_tls"), [(Http1, False), (Http2, False), (Grpc, False), (Http1, True), (Grpc, True)]
)
async def test_lock_or_campaign_of_a_client_that_has_left_writes_nothing(tmp_path, transport, has_tls):
    calls = [
        ("lock/lock", "/v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=b"free", lease=LEASE)),
        ("election/campaign", "/v3electionpb.Election/Campaign", election_pb2.CampaignRequest(name=b"e", lease=LEASE)),
    ]
    wire = transport()
    async with running(tmp_path, TestAuthority(tmp_path) if has_tls else None) as member:
        before = await read_key(member, b"any")
        for route, method, request in calls:
            await send_and_leave(member, wire.head(route, method, {}) + wire.data(wire.encode(request)) + wire.end)
            name = method.rpartition("/")[2]
            await eventually(lambda name=name: member.calls_ended(name) == 1)
        await member.call("KV/Put", pb.PutRequest(key=b"after"))
        assert (await read_key(member, b"any")).header.revision == before.header.revision + 1


@pytest.mark.parametrize("trailer", [b"", b"\n"])
async def test_client_that_half_closes_is_told_that_its_lock_call_was_cancelled(tmp_path, trailer):
    request = lock_pb2.LockRequest(name=b"free", lease=LEASE)
    async with running(tmp_path) as member:
        with await member.connect(None) as client:
            client.sendall(http_request("lock/lock", request) + trailer)
            client.shutdown(SHUT_WR)
            assert await asyncio.to_thread(first_status, client) == 499
        assert await lacks_key(member, b"free/%x" % LEASE)


async def test_watch_of_a_client_that_has_left_ends(tmp_path):
    async with running(tmp_path) as member:
        await send_and_leave(member, http_request("watch", WATCH))
        await eventually(lambda: member.calls_ended("Watch") == 1)


@pytest.mark.parametrize("trailer", [b"", b"\r\n"])
async def test_write_of_a_client_that_has_left_is_executed(tmp_path, trailer):
    async with running(tmp_path) as member:
        await send_and_leave(member, http_request("kv/put", pb.PutRequest(key=b"new")) + trailer)
        await eventually(lambda: has_key(member, b"new"))
        await send_and_leave(member, http_request("lock/unlock", lock_pb2.UnlockRequest(key=b"new")) + trailer)
        await eventually(lambda: lacks_key(member, b"new"))


@pytest.mark.parametrize("is_sent_together", [True, False])
async def test_idle_call_ends_when_its_client_sends_more_bytes_and_leaves(tmp_path, is_sent_together):
    async with running(tmp_path) as member:
        for route, method, request in (("watch", "Watch", WATCH), ("lock/lock", "Lock", WAITING_LOCK)):
            with await member.connect(None) as client:
                await member.send(client, http_request(route, request) + b"\r\n" * is_sent_together)
                if method == "Lock":
                    await eventually(lambda: has_key(member, WAITING_KEY))
                else:
                    await asyncio.to_thread(client.recv, 1)
                await member.send(client, b"" if is_sent_together else b"\r\n")
                assert member.calls_ended(method) == 0
            await eventually(lambda method=method: member.calls_ended(method) == 1)
        await eventually(lambda: lacks_key(member, WAITING_KEY))


async def test_request_that_is_pipelined_behind_a_waiting_lock_is_served_afterwards(tmp_path, monkeypatch):
    checks = []
    has_client_left = connections.TornadoExchange.has_client_left
    monkeypatch.setattr(
        connections.TornadoExchange, "has_client_left", lambda self: checks.append(1) or has_client_left(self)
    )
    async with running(tmp_path) as member:
        with await member.connect(None) as client:
            client.sendall(http_request("lock/lock", WAITING_LOCK) + http_request("kv/put", pb.PutRequest(key=b"new")))
            await eventually(lambda: len(checks) > 3)
            await member.call("KV/DeleteRange", pb.DeleteRangeRequest(key=b"name/1", range_end=b"name/6"))
            await member.call("KV/DeleteRange", pb.DeleteRangeRequest(key=b"name/owner"))
            await eventually(lambda: has_key(member, b"new"))
            assert await has_key(member, WAITING_KEY)
            assert await asyncio.to_thread(first_status, client) == 200


def first_status(client: socket) -> int:
    with closing(HTTPResponse(client)) as response:
        response.begin()
        return response.status
