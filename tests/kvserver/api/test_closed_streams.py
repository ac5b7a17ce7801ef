"""A call or a connection that has ended is freed immediately, without the garbage collector."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress
from itertools import product
from struct import pack

import pytest
from google.protobuf.message import Message

from kvserver import limits
from kvserver.proto import election_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.security.tls_connection import TlsConnection
from kvserver.system.processes import run_on_fastest_loop, run_server_loop
from kvserver.wire import frames
from tests.kvserver.api.running_member import CALL_CLASSES, LEASE, Member, post, running
from tests.kvserver.web.support import needs_websockets
from tests.kvserver.web.transports import Grpc, Http1, Http2, WebSocket
from tests.support.certificates import TestAuthority
from tests.support.garbage import collector_off, garbage_left_by

pytestmark = pytest.mark.slow


# The gateway's route, the gRPC method, and the request. The key `name/owner` leads the election and holds the lock.
# A transport that does not serve a call rejects it, which must not leave garbage either.
Call = tuple[str, str, Message]
MAIN_CALLS: list[Call] = [
    (
        "watch",
        "/etcdserverpb.Watch/Watch",
        pb.WatchRequest(create_request={"key": b"name/", "range_end": b"name0", "start_revision": 1}),
    ),
    ("lock/lock", "/v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=b"name")),
    ("kv/put", "/etcdserverpb.KV/Put", pb.PutRequest(key=b"put", value=bytes(40_000))),
]
ALL_CALLS: list[Call] = [
    *MAIN_CALLS,
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=LEASE)),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot", pb.SnapshotRequest()),
    ("election/observe", "/v3electionpb.Election/Observe", election_pb2.LeaderRequest(name=b"name")),
    ("election/leader", "/v3electionpb.Election/Leader", election_pb2.LeaderRequest(name=b"name")),
    ("election/campaign", "/v3electionpb.Election/Campaign", election_pb2.CampaignRequest(name=b"name", lease=LEASE)),
    ("", "/etcdserverpb.KV/RangeStream", pb.RangeRequest(key=b"name/", range_end=b"name0")),
    ("kv/range", "/etcdserverpb.KV/Range", pb.RangeRequest(key=b"name/", range_end=b"name0")),
]
ENDINGS = [
    # The client ends the call in these ways.
    *("end", "cancel", "disconnect", "reset", "abandoned", "partial", "malformed"),
    # The server ends the call in these ways.
    *("timeout", "rejected", "denied", "revoked", "evicted"),
]
TRANSPORTS = [Grpc, Http1, Http2, pytest.param(WebSocket, marks=needs_websockets)]


async def make_and_end_call(member: Member, transport: Http1, call: Call, ending: str) -> set[str]:
    """Make one call from a client that reads nothing, end it, and return the garbage."""
    route, method, request = call
    headers = {"grpc-metadata-hasleader": "true", "hasleader": "true"}
    if member.token:
        headers["authorization"] = "expired.7" if ending == "denied" else member.token
    if ending == "timeout":
        headers["grpc-timeout"] = "1n"
    elif ending == "rejected":
        # The server rejects the call as soon as it starts, because this header value is not UTF-8.
        headers["client-api-version"] = headers["grpc-metadata-client-api-version"] = "\xff"
    head = transport.head(route, method, headers)
    message = transport.encode(request)
    found = set()
    with await member.connect(member.tls) as client:
        if ending == "abandoned":
            # The client closes the connection before the server has read anything.
            client.sendall(head + transport.data(message) + transport.end)
            client.close()
            await member.send(client, b"")
            return await member.garbage()
        await member.send(client, head)
        await member.send(client, transport.data(b"\0\0\0\0\1?" if ending == "malformed" else message))
        is_complete = not route.startswith(("watch", "lease")) and ending not in ("cancel", "partial")
        if ending == "end" or is_complete:
            await member.send(client, transport.end)
        if ending == "cancel":
            await member.send(client, transport.cancel)
            if isinstance(transport, Http2):
                # An HTTP/2 connection stays open after a cancellation, and must not keep a reference to the stream.
                found = await garbage_left_by(*CALL_CLASSES)
        elif ending == "partial":
            await member.send(client, transport.data(message[:-1]))
        elif ending == "reset":
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", 1, 0))
        elif ending == "revoked" and member.token:
            await member.call("Auth/UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="app", role="root"))
            await member.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="app", role="root"))
        elif ending == "evicted":
            member.evict_responses()
        elif ending == "disconnect":
            with suppress(OSError):
                client.shutdown(socket.SHUT_WR)
            await member.send(client, b"")
    return found | await member.garbage()


async def check_calls(member: Member, transport: Http1, calls: list[Call]) -> None:
    found = {}
    with collector_off():
        for call, ending in product(calls, ENDINGS):
            if member.token or ending not in ("denied", "revoked"):
                found[call[1], ending] = await make_and_end_call(member, transport, call, ending)
    assert {case: names for case, names in found.items() if names} == {}


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize(
    ("calls", "has_users", "has_tls", "run"),
    [
        pytest.param(MAIN_CALLS, False, False, run_on_fastest_loop, id="anonymous"),
        pytest.param(ALL_CALLS, True, False, run_on_fastest_loop, id="authorized"),
        pytest.param(MAIN_CALLS, False, True, run_on_fastest_loop, id="TLS"),
        pytest.param(ALL_CALLS, False, False, run_server_loop, id="asyncio", marks=pytest.mark.release),
    ],
)
def test_ended_call_leaves_no_garbage(tmp_path, caplog, transport, calls, has_users, has_tls, run):
    async def main() -> None:
        async with running(tmp_path, TestAuthority(tmp_path) if has_tls else None) as member:
            if has_users:
                await member.add_users()
            await check_calls(member, transport(), calls)
            assert member.calls_started() == member.calls_ended()

    run(main())
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []


LARGE_RANGE = b'{"key": "bmFtZS8=", "range_end": "bmFtZTA="}'
CONNECTIONS = {
    "silent": b"",
    "unknown protocol": b"\0\1\2\3" * 10,
    "undecided protocol": b"PRI",
    "TLS record": b"\x16\x03\x01\x00\x05hello",
    "idle HTTP/2": frames.PREFACE + frames.settings([]),
    "HTTP/2 protocol error": frames.PREFACE + frames.frame(frames.DATA, 0, 0, b"x"),
    "HPACK error": frames.PREFACE + frames.settings([]) + frames.header_frames(1, b"\x40\x85", end_stream=True),
    "page": b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n",
    "HTTP/1.0": b"GET /version HTTP/1.0\r\n\r\n",
    "partial head": b"GET /health HTTP/1.1\r\nHo",
    "malformed head": b"GET /health HTTP/1.1\r\nno colon\r\n\r\n",
    "oversized head": b"GET /health HTTP/1.1\r\nHost: " + b"x" * limits.HTTP_HEAD_BYTES_MAX,
    "partial body": post(b"kv/put", b'{"key": "YQ=="}')[:-1],
    "invalid JSON": post(b"kv/put", b'{"key": ]'),
    "invalid integer": post(b"kv/put", b'{"key": "YQ==", "lease": "true"}'),
    "pipelined": post(b"kv/put", b'{"key": "YQ=="}') * 3,
    "early response": post(b"watch", b"]" * 9)[:-1],
    "large response on the fast path": post(b"kv/range", LARGE_RANGE),
    "large response": post(b"kv/range", LARGE_RANGE, b"Connection: close\r\n"),
    "invalid WebSocket handshake": WebSocket().head("watch", "", {}).replace(b"Version: 13", b"Version: 1"),
}


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
def test_closed_connection_leaves_no_garbage(tmp_path, has_tls):
    async def main() -> None:
        found = {}
        async with running(tmp_path, TestAuthority(tmp_path) if has_tls else None) as member:
            with collector_off():
                for (name, data), resets in product(CONNECTIONS.items(), (False, True)):
                    with await member.connect(member.tls) as client:
                        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", resets, 0))
                        await member.send(client, data)
                    found[name, resets] = await member.garbage()
        assert {case: names for case, names in found.items() if names} == {}

    run_on_fastest_loop(main())


def client_hello(context: ssl.SSLContext) -> bytes:
    machine = TlsConnection(context, server_side=False, server_name="127.0.0.1")
    machine.handshake()
    return machine.output()


def test_failed_tls_handshake_leaves_no_garbage(tmp_path, monkeypatch):
    authority = TestAuthority(tmp_path)
    stranger = TestAuthority(tmp_path, "stranger")
    contexts = {
        "no certificate": authority.context(),
        "unknown certificate": authority.context(stranger.client("stranger")),
        "server not trusted": stranger.context(),
    }
    hello = client_hello(authority.context())
    messages = {
        "silent": b"",
        "plaintext": CONNECTIONS["page"],
        "malformed hello": CONNECTIONS["TLS record"],
        "partial hello": hello[:50],
        "only a hello": hello,
        "malformed second message": hello + CONNECTIONS["TLS record"],
    }

    async def fail_concurrently(member: Member, data: bytes) -> None:
        """Handshakes that arrive together wait in the throttle's queue."""
        clients = [await member.connect(None) for _ in range(3)]
        for client in clients:
            client.sendall(data)
        await member.send(clients[0], b"")
        for client in clients:
            client.close()

    async def main() -> None:
        found = {}
        async with running(tmp_path, authority) as member:
            with collector_off():
                for name, context in contexts.items():
                    with suppress(OSError), await member.connect(context) as client:
                        await member.send(client, CONNECTIONS["page"])
                    found[name] = await member.garbage()
                for name, data in messages.items():
                    await fail_concurrently(member, data)
                    found[name] = await member.garbage()
                monkeypatch.setattr(limits, "TLS_HANDSHAKE_SECONDS", 0.01)
                for name in ("silent", "only a hello"):
                    with await member.connect(None) as client:
                        await member.send(client, messages[name])
                        found[name, "timeout"] = await member.garbage()
        assert {case: names for case, names in found.items() if names} == {}

    run_on_fastest_loop(main())
