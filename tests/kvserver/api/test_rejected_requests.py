"""A rejected request is freed immediately. The server collects garbage too rarely to rely on its collector."""

from __future__ import annotations

import gc
import json
from base64 import b64encode
from contextlib import closing
from types import FrameType

import grpc.aio
import pytest
import pytest_asyncio
from google.protobuf.message import Message
from tornado.simple_httpclient import SimpleAsyncHTTPClient

from kvserver import errors
from kvserver.config import Config
from kvserver.proto import election_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.server import Server
from recipes import Client
from tests.kvserver.node import users as simulated
from tests.support.garbage import collector_off

pytestmark = pytest.mark.slow

LARGE = b"x" * 50_000
UNKNOWN_LEASE = 9
FUTURE_REVISION = 999

PUT = pb.PutRequest(key=LARGE, lease=UNKNOWN_LEASE)
RANGE = pb.RangeRequest(key=LARGE, revision=FUTURE_REVISION)
MALFORMED = b"\x0a\xff\xff\x7f" + LARGE
MANY_PUTS = [{"request_put": {"key": b"%d" % n, "value": LARGE[:5000], "lease": UNKNOWN_LEASE}} for n in range(120)]

# The server rejects each of these requests even from root. Most requests of other users fail an earlier check.
REQUESTS = {
    "unknown lease": ("KV/Put", PUT),
    "empty key": ("KV/Put", pb.PutRequest(value=LARGE)),
    "too large for the log": ("KV/Put", pb.PutRequest(key=b"k", value=LARGE * 34)),
    "too large for gRPC": ("KV/Put", pb.PutRequest(key=b"k", value=LARGE * 60)),
    "malformed put": ("KV/Put", MALFORMED),
    "unknown method": ("KV/Nothing", PUT),
    "future revision": ("KV/Range", RANGE),
    "range stream": ("KV/RangeStream", RANGE),
    "delete": ("KV/DeleteRange", pb.DeleteRangeRequest(range_end=LARGE)),
    "read txn": ("KV/Txn", pb.TxnRequest(success=[{"request_range": RANGE}])),
    "write txn": ("KV/Txn", pb.TxnRequest(success=[{"request_put": PUT}])),
    "long txn": ("KV/Txn", pb.TxnRequest(success=MANY_PUTS)),
    "duplicate key": ("KV/Txn", pb.TxnRequest(success=[*MANY_PUTS, MANY_PUTS[0]])),
    "malformed txn": ("KV/Txn", MALFORMED * 10),
    "watch": ("Watch/Watch", pb.WatchRequest(create_request={"key": LARGE, "range_end": b"a"})),
    "malformed watch": ("Watch/Watch", MALFORMED),
    "malformed renewal": ("Lease/LeaseKeepAlive", MALFORMED),
    "login": ("Auth/Authenticate", pb.AuthenticateRequest(name=LARGE, password="wrong")),
    "read a user": ("Auth/UserGet", pb.AuthUserGetRequest(name=LARGE)),
    "delete a user": ("Auth/UserDelete", pb.AuthUserDeleteRequest(name=LARGE)),
    "change a password": ("Auth/UserChangePassword", pb.AuthUserChangePasswordRequest(name=LARGE, password="new")),
    "update a member": ("Cluster/MemberUpdate", pb.MemberUpdateRequest(ID=5, peerURLs=["http://127.0.0.1:1"] * 3000)),
    "lock": ("/v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=LARGE, lease=UNKNOWN_LEASE)),
    "campaign": ("/v3electionpb.Election/Campaign", election_pb2.CampaignRequest(name=LARGE, lease=UNKNOWN_LEASE)),
    "leader": ("/v3electionpb.Election/Leader", election_pb2.LeaderRequest(name=LARGE)),
    "proclaim": ("/v3electionpb.Election/Proclaim", election_pb2.ProclaimRequest(leader={"key": LARGE, "rev": 5})),
}

KEY = b64encode(LARGE).decode()
GATEWAY_REQUESTS = {
    "unknown lease": ("kv/put", json.dumps({"key": KEY, "lease": UNKNOWN_LEASE})),
    "invalid base64": ("kv/put", json.dumps({"key": KEY + "!"})),
    "truncated": ("kv/put", json.dumps({"key": KEY})[:-1]),
    "too large": ("kv/put", json.dumps({"key": "a2V5", "value": b64encode(LARGE * 34).decode()})),
    "future revision": ("kv/range", json.dumps({"key": KEY, "revision": FUTURE_REVISION})),
    "lock": ("lock/lock", json.dumps({"name": KEY, "lease": UNKNOWN_LEASE})),
    "invalid watch": ("watch", json.dumps({"create_request": {"key": KEY + "!"}})),
    "truncated watch": ("watch", json.dumps({"create_request": {"key": KEY}})[:-1]),
    "unknown route": ("nothing", KEY),
}


def leftovers() -> list[str]:
    """Describe the new objects that keep a request in memory: large messages, and garbage that has large buffers."""
    found = [type(item).__name__ for item in gc.get_objects() if isinstance(item, Message) and _is_large(item)]
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    for item in gc.garbage:
        if isinstance(item, FrameType):
            if item.f_globals["__name__"].startswith("kvserver."):
                found.append(f"a frame of {item.f_code.co_qualname}")
        elif type(item).__module__.startswith("kvserver.") and any(map(_is_large, gc.get_referents(item))):
            found.append(type(item).__name__)
    gc.garbage.clear()
    gc.freeze()
    return found


def _is_large(item: object) -> bool:
    if isinstance(item, Message):
        return item.ByteSize() >= len(LARGE)
    return isinstance(item, bytes | bytearray | str) and len(item) >= len(LARGE)


class SecuredServer:
    """A server with users, and the tokens of an administrator, a user without permissions, and an expired login."""

    def __init__(self, server: Server, channel: grpc.aio.Channel) -> None:
        self.url = server.client_url
        self.tokens = {"anonymous": "", "expired": "expired.7"}
        self._channel = channel

    async def add_users(self) -> None:
        async with Client(self.url) as kv:
            for name in ("root", "app"):
                await kv.auth.add_user(name, "pw")
            await kv.auth.grant_role("root", "root")
            await kv.auth.enable()
        for name in ("root", "app"):
            response = await self.call("Auth/Authenticate", pb.AuthenticateRequest(name=name, password="pw"))
            self.tokens[name] = pb.AuthenticateResponse.FromString(response).token

    async def call(self, method: str, request: Message | bytes, token: str = "") -> bytes | None:
        """Return the first response, or None if the call fails."""
        path = method if method.startswith("/") else f"/etcdserverpb.{method}"
        body = request if isinstance(request, bytes) else request.SerializeToString()
        call = self._channel.unary_stream(path)(body, metadata=[("token", token)] if token else [])
        try:
            return await call.read()
        except grpc.RpcError:
            return None
        finally:
            call.cancel()

    async def leftovers(self) -> list[str]:
        # Another round trip lets the server finish the callbacks of the rejected call.
        assert await self.call("KV/Range", pb.RangeRequest(key=b"k"), self.tokens["root"])
        return leftovers()


@pytest_asyncio.fixture
async def secured(tmp_path):
    config = Config(data_dir=str(tmp_path / "data"), listen_client_urls=("http://127.0.0.1:0",), bcrypt_cost=4)
    async with (
        Server(config) as server,
        grpc.aio.insecure_channel(server.client_url.removeprefix("http://")) as channel,
    ):
        secured = SecuredServer(server, channel)
        await secured.add_users()
        yield secured


@pytest.mark.asyncio
async def test_rejected_grpc_request_leaves_nothing_behind(secured):
    found = {}
    with collector_off():
        for name, (method, request) in REQUESTS.items():
            for caller, token in secured.tokens.items():
                response = await secured.call(method, request, token)
                assert response is None or pb.WatchResponse.FromString(response).canceled, (name, caller)
                found[name, caller] = await secured.leftovers()
    assert not any(found.values()), {case: kept for case, kept in found.items() if kept}


@pytest.mark.asyncio
async def test_rejected_gateway_request_leaves_nothing_behind(secured):
    found = {}
    with closing(SimpleAsyncHTTPClient(force_instance=True)) as http, collector_off():
        for name, (route, body) in GATEWAY_REQUESTS.items():
            for caller, token in secured.tokens.items():
                headers = {"Authorization": token} if token else {}
                url = f"{secured.url}/v3/{route}"
                response = await http.fetch(url, method="POST", body=body, headers=headers, raise_error=False)
                assert response.code >= 400, (name, caller)
                found[name, caller] = await secured.leftovers()
    assert not any(found.values()), {case: kept for case, kept in found.items() if kept}


@pytest.mark.parametrize(
    ("situation", "user", "method", "request_", "error"),
    [
        ("ordinary", "expired", "KV/Put", PUT, errors.InvalidAuthTokenError),
        ("ordinary", "bob", "KV/Put", PUT, errors.PermissionDeniedError),
        ("ordinary", "bob", "KV/Range", RANGE, errors.PermissionDeniedError),
        ("revoked meanwhile", "bob", "KV/Range", pb.RangeRequest(key=b"a/" + LARGE), errors.PermissionDeniedError),
        ("full", "root", "KV/Put", pb.PutRequest(key=LARGE), errors.NoSpaceError),
        ("isolated", "root", "KV/Put", PUT, None),
        ("isolated", "expired", "KV/Put", PUT, None),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_request_rejected_by_a_follower_leaves_nothing_behind(situation, user, method, request_, error):
    cluster, leader = simulated.guarded(quota_bytes=20_000 if situation == "full" else 1 << 30)
    for member in cluster.members.values():
        member.service.request_bytes_max = 1 << 20
    follower = cluster.followers()[0]
    client = simulated.Client(follower, user)
    if situation in ("isolated", "revoked meanwhile"):
        cluster.isolate(follower.member_id)
    if situation == "revoked meanwhile":
        simulated.revoke(cluster, leader, user)
        cluster.heal()
    with collector_off():
        outcome = simulated.do(cluster, client, method, request_)
        cluster.settle()
        assert leftovers() == []
    assert isinstance(outcome, tuple)
    assert error is None or outcome == simulated.told(error)
