"""A server that refuses everything with one status: what the client and kvctl make of it."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from kvserver.errors import Code
from kvserver.wire.handlers import ServerStream, StreamHandler, StreamMethod
from kvserver.wire.server import GrpcServer
from recipes import Client, ClientError, OutcomeUnknownError, Session
from recipes.client.transport.connection_pool import Pool
from recipes.ctl.cli import main
from tests.recipes.client.members import listen
from tests.recipes.leases import revoke_unannounced

pytestmark = pytest.mark.asyncio

SECONDS = 60
METHODS = [b"KV/Put", b"KV/Range", b"Watch/Watch", b"Lease/LeaseGrant", b"Lease/LeaseKeepAlive", b"Auth/Authenticate"]

FIRST = Mock(randrange=lambda _: 0)
"""Chance by which every client begins with the first address."""

LEARNER = (Code.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner")
ELSEWHERE = [LEARNER, (Code.UNAVAILABLE, LEARNER[1]), (Code.UNKNOWN, "not a primary lessor")]


@asynccontextmanager
async def refusing(code: int, text: str) -> AsyncIterator[str]:
    def refuse(stream: ServerStream) -> StreamHandler:
        asyncio.get_running_loop().call_soon(stream.finish, code, text)
        return Mock(StreamHandler)

    grpc = GrpcServer({b"/etcdserverpb." + method: StreamMethod(refuse) for method in METHODS})
    server = await listen(grpc)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        await grpc.shutdown(0)


async def kvctl(endpoints: str, *words: str) -> tuple[int, str]:
    said = io.BytesIO()
    arguments = [f"--endpoints={endpoints}", "--command-timeout=60s", "--dial-timeout=60s", *words]
    return await asyncio.to_thread(main, arguments, io.BytesIO(), said, said, {}), said.getvalue().decode()


@pytest.mark.parametrize("status", ELSEWHERE)
async def test_client_fails_over_from_a_member_that_rejects_every_request(
    kv: Client, endpoint: str, namespace: str, status: tuple[int, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "recipes.client.transport.channel.Pool", lambda config, _, prepare: Pool(config, FIRST, prepare)
    )
    lease, written = await kv.grant_lease(SECONDS), await kv.put("k", "v")
    async with refusing(*status) as first, asyncio.timeout(SECONDS):

        def client(user: str | None = None) -> Client:
            return Client([first, endpoint], namespace=namespace, user=user, timeout=SECONDS)

        async with client() as one, client("app") as with_user:
            await one.put("a", "")
            await with_user.put("a", "")
        async with client() as one, one.watch("k", start_revision=written.revision) as events:
            assert (await events.next()).text == "v"
        async with client() as one:
            assert await one.keep_lease_alive(lease) == SECONDS
        async with client() as one, Session(one, ttl=600) as session:
            await revoke_unannounced(kv, session)
            session.probe()
            # With this long TTL, only the response to the renewal can end the session so soon.
            await session.lost.wait()
    await revoke_unannounced(kv, lease)


@pytest.mark.parametrize("status", ELSEWHERE)
async def test_kvctl_fails_over_from_a_member_that_rejects_every_request(
    kv: Client, endpoint: str, namespace: str, status: tuple[int, str]
) -> None:
    lease, written = await kv.grant_lease(SECONDS), await kv.put("k", "seen")
    async with refusing(*status) as first:
        both = f"{first},{endpoint}"
        assert await kvctl(both, "put", f"{namespace}a", "1") == (0, "OK\n")
        assert await kvctl(both, "--user=app:a", "put", f"{namespace}a", "1") == (0, "OK\n")
        assert (await kvctl(both, "lease", "keep-alive", "--once", f"{lease:x}"))[0] == 0
        assert "seen" in (await kvctl(both, "watch", f"{namespace}k", f"--rev={written.revision}", "--", "false"))[1]
    await revoke_unannounced(kv, lease)


async def test_client_raises_at_once_if_its_only_endpoint_is_a_raft_learner() -> None:
    async with refusing(*LEARNER) as learner, Client(learner, timeout=600) as kv, asyncio.timeout(SECONDS):
        with pytest.raises(ClientError, match="learner"):
            await kv.put("k", "v")
        with pytest.raises(ClientError, match="learner"):
            await kv.keep_lease_alive(7)
        assert await kvctl(learner, "put", "k", "v") == (1, f"Error: {LEARNER[1]}\n")


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("etcdserver: too many requests", ClientError),
        ("grpc: received message larger than max (9 vs. 8)", ClientError),
        ("grpc: the client is not reading its responses", OutcomeUnknownError),
        ("grpc: trying to send message larger than max (9 vs. 8)", OutcomeUnknownError),
        ("what a proxy says", OutcomeUnknownError),
    ],
)
async def test_write_rejected_as_resource_exhausted_has_an_unknown_outcome_unless_the_message_is_known(
    text: str, kind: type[ClientError]
) -> None:
    async with refusing(Code.RESOURCE_EXHAUSTED, text) as full, Client(full, timeout=SECONDS) as kv:
        with pytest.raises(ClientError) as caught:
            await kv.put("k", "v")
    assert (type(caught.value), caught.value.code) == (kind, Code.RESOURCE_EXHAUSTED)
