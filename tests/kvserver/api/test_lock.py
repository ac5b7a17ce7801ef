"""Locks and elections on an embedded node: one owner, first come first served, nothing left by those who leave."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc.aio
import pytest

from kvserver import errors
from kvserver.api import election, lock
from kvserver.api.wait_queue import Events, contender_key, get_range
from kvserver.errors import Code, KvError
from kvserver.node.service import NodeService
from kvserver.proto import election_pb2, lock_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.conventions import prefix_end
from kvserver.proto.lock_pb2 import LockRequest, UnlockRequest
from kvserver.server import Server
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio


async def grant(node: NodeService, lease_id: int) -> int:
    """Grant a lease of this id."""
    request = pb.LeaseGrantRequest(ID=lease_id, TTL=600)
    await node.call(node.lease_grant, request.SerializeToString(), request)
    return lease_id


async def revoke(node: NodeService, lease_id: int) -> None:
    """Revoke a lease."""
    request = pb.LeaseRevokeRequest(ID=lease_id)
    await node.call(node.lease_revoke, request.SerializeToString(), request)


async def range_below(node: NodeService, prefix: bytes) -> pb.RangeResponse:
    """Read what is below a prefix, oldest first."""
    return await get_range(
        node,
        pb.RangeRequest(key=prefix, range_end=prefix_end(prefix), sort_target=pb.RangeRequest.CREATE, sort_order=1),
    )


async def keys_below(node: NodeService, prefix: bytes) -> list[bytes]:
    """Return the keys below a prefix, oldest first."""
    return [kv.key for kv in (await range_below(node, prefix)).kvs]


async def wait_for_keys(node: NodeService, prefix: bytes, count: int) -> None:
    """Wait until so many keys are below a prefix."""
    async with asyncio.timeout(SECONDS_MAX):
        while len((found := await range_below(node, prefix)).kvs) != count:
            async with Events(node) as events:
                events.watch(prefix, prefix_end(prefix), found.header.revision + 1)
                await events.next()


async def leases_of(node: NodeService) -> list[int]:
    """Return the ids of all leases."""
    answer = await node.call(node.lease_leases, pb.LeaseLeasesRequest())
    return [lease.ID for lease in pb.LeaseLeasesResponse.FromString(answer).leases]


def locking(node: NodeService, lease_id: int, name: bytes = b"m") -> asyncio.Task[lock_pb2.LockResponse]:
    """Begin to take a lock."""
    return asyncio.ensure_future(lock.lock(node, LockRequest(name=name, lease=lease_id)))


async def test_lock_waiter_key_is_the_lock_name_plus_the_hex_lease_id_as_in_etcd() -> None:
    assert contender_key(b"jobs", 0x1AF) == b"jobs/1af"
    assert contender_key(b"", -5) == b"/-5"


async def test_waiters_acquire_the_lock_in_fifo_order(server: Server) -> None:
    node = server.service
    order: list[int] = []

    async def hold(lease_id: int) -> None:
        response = await lock.lock(node, LockRequest(name=b"m", lease=lease_id))
        order.append(lease_id)
        await lock.unlock(node, UnlockRequest(key=response.key))

    first = await lock.lock(node, LockRequest(name=b"m", lease=await grant(node, 100)))
    tasks = []
    for lease_id in range(101, 111):
        await grant(node, lease_id)
        tasks.append(asyncio.create_task(hold(lease_id)))
        await wait_for_keys(node, b"m/", len(tasks) + 1)
    assert order == []
    await lock.unlock(node, UnlockRequest(key=first.key))
    await asyncio.wait_for(asyncio.gather(*tasks), 10)
    assert order == list(range(101, 111))
    assert await keys_below(node, b"m/") == []


async def test_lock_is_reentrant_for_the_same_lease(server: Server) -> None:
    node = server.service
    await grant(node, 1)
    first = await lock.lock(node, LockRequest(name=b"m", lease=1))
    second = await lock.lock(node, LockRequest(name=b"m", lease=1))
    assert first.key == second.key == b"m/1"


async def test_cancelled_lock_waiter_deletes_its_key_and_the_next_waiter_acquires(server: Server) -> None:
    node = server.service
    for lease_id in (1, 2, 3):
        await grant(node, lease_id)
    await lock.lock(node, LockRequest(name=b"m", lease=1))
    second = locking(node, 2)
    await wait_for_keys(node, b"m/", 2)
    third = locking(node, 3)
    await wait_for_keys(node, b"m/", 3)
    second.cancel()
    with pytest.raises(asyncio.CancelledError):
        await second
    assert await keys_below(node, b"m/") == [b"m/1", b"m/3"]
    assert not third.done()
    await lock.unlock(node, UnlockRequest(key=b"m/1"))
    assert (await asyncio.wait_for(third, SECONDS_MAX)).key == b"m/3"


async def test_lock_waiter_fails_when_its_lease_is_revoked(server: Server) -> None:
    node = server.service
    for lease_id in (1, 2):
        await grant(node, lease_id)
    await lock.lock(node, LockRequest(name=b"m", lease=1))
    waiter = locking(node, 2)
    await wait_for_keys(node, b"m/", 2)
    await revoke(node, 2)
    await lock.unlock(node, UnlockRequest(key=b"m/1"))
    with pytest.raises(KvError, match="mutex: session is expired"):
        await asyncio.wait_for(waiter, SECONDS_MAX)


async def test_lock_is_released_when_the_owners_lease_ends(server: Server) -> None:
    node = server.service
    for lease_id in (1, 2):
        await grant(node, lease_id)
    await lock.lock(node, LockRequest(name=b"m", lease=1))
    waiter = locking(node, 2)
    await wait_for_keys(node, b"m/", 2)
    await revoke(node, 1)
    assert (await asyncio.wait_for(waiter, SECONDS_MAX)).key == b"m/2"


async def test_lock_without_a_lease_gets_a_60_second_lease(server: Server) -> None:
    node = server.service
    await lock.lock(node, LockRequest(name=b"m"))
    (lease_id,) = await leases_of(node)
    assert await keys_below(node, b"m/") == [b"m/%x" % lease_id]
    answer = await node.call(node.lease_time_to_live, pb.LeaseTimeToLiveRequest(ID=lease_id))
    assert pb.LeaseTimeToLiveResponse.FromString(answer).grantedTTL == 60


async def test_cancelled_lock_waiter_revokes_its_implicit_lease(server: Server) -> None:
    node = server.service
    await grant(node, 1)
    await lock.lock(node, LockRequest(name=b"m", lease=1))
    waiter = locking(node, 0)
    await wait_for_keys(node, b"m/", 2)
    waiter.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiter
    assert await leases_of(node) == [1]
    assert await keys_below(node, b"m/") == [b"m/1"]


async def test_lock_with_an_unknown_lease_is_rejected(server: Server) -> None:
    with pytest.raises(errors.LeaseNotFoundError):
        await lock.lock(server.service, LockRequest(name=b"m", lease=5))
    assert await keys_below(server.service, b"m/") == []


async def test_nested_lock_names_are_independent(server: Server) -> None:
    node = server.service
    await grant(node, 1)
    await lock.lock(node, LockRequest(name=b"m", lease=1))
    assert (await asyncio.wait_for(lock.lock(node, LockRequest(name=b"m/1", lease=1)), SECONDS_MAX)).key == b"m/1/1"


# -- over the wire ----------------------------------------------------------------------------------------------------


def method(channel: grpc.aio.Channel, path: str, response: Any) -> Any:
    """A unary method of a foreign client."""
    return channel.unary_unary(
        path, request_serializer=lambda message: message.SerializeToString(), response_deserializer=response.FromString
    )


async def test_cancelled_lock_call_deletes_its_key(server: Server, channel: grpc.aio.Channel) -> None:
    node = server.service
    await grant(node, 1)
    await grant(node, 2)
    call = method(channel, "/v3lockpb.Lock/Lock", lock_pb2.LockResponse)
    await call(LockRequest(name=b"m", lease=1))
    waiting = call(LockRequest(name=b"m", lease=2))
    await wait_for_keys(node, b"m/", 2)
    waiting.cancel()
    await wait_for_keys(node, b"m/", 1)


async def test_lock_call_past_its_deadline_deletes_its_key_and_lease(server: Server, channel: grpc.aio.Channel) -> None:
    node = server.service
    await grant(node, 1)
    call = method(channel, "/v3lockpb.Lock/Lock", lock_pb2.LockResponse)
    await call(LockRequest(name=b"m", lease=1))
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call(LockRequest(name=b"m"), timeout=0.2)
    assert raised.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED

    async def only_the_holder_is_left() -> bool:
        return await leases_of(node) == [1] and len((await range_below(node, b"m/")).kvs) == 1

    await eventually(only_the_holder_is_left)


async def test_lock_waiters_key_is_deleted_when_its_connection_closes(server: Server) -> None:
    node = server.service
    await grant(node, 1)
    await lock.lock(node, LockRequest(name=b"m", lease=1))
    channel = grpc.aio.insecure_channel(server.client_url.removeprefix("http://"))
    waiting = method(channel, "/v3lockpb.Lock/Lock", lock_pb2.LockResponse)(LockRequest(name=b"m"))
    await wait_for_keys(node, b"m/", 2)
    await channel.close()
    await wait_for_keys(node, b"m/", 1)
    assert waiting.done()


# -- elections --------------------------------------------------------------------------------------------------------


def campaigning(node: NodeService, lease_id: int, value: bytes) -> asyncio.Task[election_pb2.CampaignResponse]:
    """Begin to campaign."""
    request = election_pb2.CampaignRequest(name=b"e", lease=lease_id, value=value)
    return asyncio.ensure_future(election.campaign(node, request))


async def test_next_candidate_is_elected_when_the_leader_resigns(server: Server) -> None:
    node = server.service
    for lease_id in (1, 2):
        await grant(node, lease_id)
    first = await campaigning(node, 1, b"one")
    second = campaigning(node, 2, b"two")
    await wait_for_keys(node, b"e/", 2)
    leading = await election.leader(node, election_pb2.LeaderRequest(name=b"e"))
    assert (leading.kv.value, leading.kv.create_revision) == (b"one", first.leader.rev)
    await election.resign(node, election_pb2.ResignRequest(leader=first.leader))
    won = await asyncio.wait_for(second, SECONDS_MAX)
    assert (won.leader.key, won.leader.lease) == (b"e/2", 2)
    with pytest.raises(KvError, match="election: not leader"):
        await election.proclaim(node, election_pb2.ProclaimRequest(leader=first.leader, value=b"late"))
    await election.proclaim(node, election_pb2.ProclaimRequest(leader=won.leader, value=b"new"))
    assert (await election.leader(node, election_pb2.LeaderRequest(name=b"e"))).kv.value == b"new"


async def test_campaign_fails_when_the_candidates_lease_is_revoked(server: Server) -> None:
    node = server.service
    for lease_id in (1, 2):
        await grant(node, lease_id)
    await campaigning(node, 1, b"one")
    second = campaigning(node, 2, b"two")
    await wait_for_keys(node, b"e/", 2)
    await revoke(node, 2)
    await revoke(node, 1)
    with pytest.raises(KvError, match="election: session is expired") as raised:
        await asyncio.wait_for(second, SECONDS_MAX)
    assert raised.value.code == Code.UNKNOWN


async def test_election_has_no_leader_before_the_first_campaign(server: Server) -> None:
    with pytest.raises(KvError, match="election: no leader"):
        await election.leader(server.service, election_pb2.LeaderRequest(name=b"e"))


async def test_election_observe_streams_each_new_leader(server: Server, channel: grpc.aio.Channel) -> None:
    node = server.service
    observe = channel.unary_stream(
        "/v3electionpb.Election/Observe",
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=election_pb2.LeaderResponse.FromString,
    )
    stream = observe(election_pb2.LeaderRequest(name=b"e"))
    for lease_id in (1, 2):
        await grant(node, lease_id)
    first = await campaigning(node, 1, b"one")
    assert (await asyncio.wait_for(stream.read(), SECONDS_MAX)).kv.value == b"one"
    await election.proclaim(node, election_pb2.ProclaimRequest(leader=first.leader, value=b"uno"))
    assert (await asyncio.wait_for(stream.read(), SECONDS_MAX)).kv.value == b"uno"
    second = campaigning(node, 2, b"two")
    await wait_for_keys(node, b"e/", 2)
    await election.resign(node, election_pb2.ResignRequest(leader=first.leader))
    await second
    seen = await asyncio.wait_for(stream.read(), SECONDS_MAX)
    assert (seen.kv.value, seen.kv.key) == (b"two", b"e/2")
    stream.cancel()
