"""A client of three members, of which one is killed, paused or cut off in the middle of everything."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from recipes import Client, OutcomeUnknownError, Session
from recipes.testing import ClusterMember, EmbeddedCluster

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes]

FAULTS: dict[str, Callable[[EmbeddedCluster, ClusterMember], None]] = {
    "killed": lambda cluster, member: member.kill(),
    "paused": lambda cluster, member: member.pause(),
    "cut off": lambda cluster, member: cluster.partition(member),
}


@pytest.mark.parametrize("fault", FAULTS)
async def test_watch_has_no_gaps_or_duplicates_after_leader_loss(kv_cluster: EmbeddedCluster, fault: str) -> None:
    leader = await asyncio.to_thread(kv_cluster.leader)
    async with (
        await connected_to(kv_cluster, leader) as connected,
        Session(connected, ttl=120) as session,
        (kv := connected.namespaced(f"{fault}/")).watch("n") as events,
    ):
        written: list[int] = []
        unknown: set[int] = set()
        number = 0
        while len(written) < 40:
            if number == 20:
                await asyncio.to_thread(FAULTS[fault], kv_cluster, leader)
            number += 1
            try:
                result = await kv.put("n", str(number), lease=session, timeout=3)
            except OutcomeUnknownError:
                # This write may or may not have been applied.
                unknown.add(number)
                continue
            written.append(number)
            item = await kv.get("n")
            assert item is not None
            # A read never returns an older revision, whichever member serves it.
            assert item.mod_revision >= result.revision
            assert int(item.text) == number
        assert str(kv.connected_to) != leader.endpoint
        session.check()
        seen: list[int] = []
        revision = 0
        while not seen or seen[-1] != written[-1]:
            event = await events.next(60)
            assert event.revision > revision
            revision = event.revision
            seen.append(int(event.text))
        # No event was delivered twice or out of order.
        assert seen == sorted(set(seen))
        # Every acknowledged write was delivered, and any other event is from a write with an unknown outcome.
        assert set(written) <= set(seen) <= set(written) | unknown


async def connected_to(cluster: EmbeddedCluster, member: ClusterMember) -> Client:
    """Return a client that uses this member, so that it has to notice when the member fails."""
    while True:
        kv = Client(cluster.endpoints, timeout=60)
        await kv.get("k")
        if str(kv.connected_to) == member.endpoint:
            return kv
        await kv.close()


async def test_watch_only_client_fails_over_from_a_partitioned_member(
    kv_cluster: EmbeddedCluster,
) -> None:
    leader = await asyncio.to_thread(kv_cluster.leader)
    async with (
        await connected_to(kv_cluster, leader) as listener,
        Session(listener, ttl=120) as session,
        listener.watch("news") as events,
    ):
        await asyncio.to_thread(kv_cluster.partition, leader)
        other = await asyncio.to_thread(kv_cluster.leader)
        async with Client(other.endpoint, timeout=60) as kv:
            await kv.put("news", "1")
        assert (await events.next(60)).text == "1"
        session.check()


async def test_move_leader_transfers_leadership(kv_cluster: EmbeddedCluster) -> None:
    async with kv_cluster.client() as kv:
        before = await asyncio.to_thread(kv_cluster.leader)
        members = await kv.cluster.members()
        target = next(member for member in members if member.name != before.name)
        await kv.maintenance.move_leader(target)
        assert (await asyncio.to_thread(kv_cluster.leader)).name == target.name
        await kv.put("k", "v")
        hashes = {(await kv.maintenance.hash_kv(endpoint, revision=1)).hash for endpoint in kv_cluster.endpoints}
        assert len(hashes) == 1
