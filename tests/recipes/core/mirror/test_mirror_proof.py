"""A mirror that reconnects to a store with another history notices every difference, for random pairs of histories."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from random import Random
from typing import NamedTuple
from unittest.mock import AsyncMock

import pytest

from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import LeaseGrantRequest, RangeRequest, RangeResponse
from recipes import Client
from recipes._core.mirror import mirror_proof, prefix_mirror
from recipes._core.mirror.file_cache import State
from recipes._core.mirror.mirror_proof import MirrorProof
from recipes._core.mirror.prefix_mirror import Mirror
from recipes.client.internals import raw_records
from recipes.client.pagination import PAGE_KEYS
from recipes.client.transport.store_identity import StoreChange, StoreIdentity
from recipes.client.txn import Delete, Put
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.discovery.interception import tasks_in, watches, watching
from tests.support.etcd import GenuineEtcd
from tests.support.waiting import SECONDS_MAX, eventually

KEYS = [bytes([letter]) for letter in b"abcdefghijklmn"]
REVISIONS = 24


@pytest.fixture(autouse=True)
def _quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let these few keys count as a large mirror."""
    monkeypatch.setattr(mirror_proof, "SMALL_KEYS_MAX", 8)


class Write(NamedTuple):
    """A put, or a deletion if the value is None."""

    key: bytes
    value: bytes | None
    lease: int


def history(rng: Random, lease: int, shared: list[Write]) -> list[Write]:
    """Continue a history with one write per revision. It creates all keys first, and has a lease of its own."""
    writes = list(shared)
    while len(writes) < REVISIONS:
        if len(writes) < len(KEYS):
            writes.append(Write(KEYS[len(writes)], b"0", rng.choice([0, lease])))
        else:
            writes.append(Write(rng.choice(KEYS), rng.choice([None, None, None, b"0", b"1"]), rng.choice([0, lease])))
    return writes


def pair_of_histories(rng: Random, reconnected: int) -> tuple[list[Write], list[Write]]:
    """Return a history, and one that shares none, some or all of its first ``reconnected`` revisions."""
    old = history(rng, 1, [])
    shared = rng.choice([0, rng.randrange(reconnected), *range(reconnected - 3, reconnected + 1)])
    return old, history(rng, 2, old[:shared])


def states_of(writes: list[Write]) -> list[State]:
    """Return the state at each revision, from 0."""
    states: list[State] = [{}]
    for revision, (key, value, lease) in enumerate(writes, start=1):
        state = dict(states[-1])
        created = state.pop(key).create_revision if key in state else revision
        if value is not None:
            state[key] = KeyValue(key=key, value=value, lease=lease, create_revision=created, mod_revision=revision)
        states.append(state)
    return states


def read(states: list[State], request: RangeRequest) -> RangeResponse:
    found = [kv for key, kv in sorted(states[request.revision].items()) if request.range_end or key == request.key]
    records = [kv for kv in found if kv.mod_revision >= request.min_mod_revision]
    return RangeResponse(count=len(found), kvs=[] if request.count_only else records[: request.limit])


def follow(state: State, proof: MirrorProof, states: list[State], after: int, through: int) -> None:
    """Apply the events of some revisions, as a mirror does."""
    for revision in range(after + 1, through + 1):
        for key in states[revision - 1].keys() - states[revision].keys():
            if key in state:
                proof.note_deletion(state.pop(key), revision)
        state.update({key: kv for key, kv in states[revision].items() if kv.mod_revision == revision})


@pytest.mark.parametrize("deletions_max", [1, REVISIONS])
def test_proof_never_confirms_a_wrong_mirror(monkeypatch: pytest.MonkeyPatch, deletions_max: int) -> None:
    monkeypatch.setattr(mirror_proof, "DELETIONS_MAX", deletions_max)
    outcomes: Counter[bool] = Counter()
    for seed in range(600):
        rng = Random(seed)
        reconnected = rng.randint(len(KEYS), REVISIONS)
        listed = rng.choice([0, rng.randint(0, reconnected), reconnected])
        verified = rng.randint(reconnected, REVISIONS)
        old, new = map(states_of, pair_of_histories(rng, reconnected))
        state = dict(old[listed])
        proof = MirrorProof(b"a", b"z", listed)
        proof.uses_old_revisions = rng.random() < 0.8
        follow(state, proof, old, listed, reconnected)
        proof.note_reconnect(reconnected)
        follow(state, proof, new, reconnected, verified)
        proof.note_reconnect(verified)  # A second reconnect must not make the mirror trust the events since the first.

        is_confirmed = all(one.matches(read(new, one.request)) for one in proof.plan(state, verified))
        outcomes[is_confirmed] += 1
        if state != new[verified]:
            assert not is_confirmed, f"seed {seed}: a difference was missed"
        elif listed == 0 and deletions_max == REVISIONS:
            assert is_confirmed, f"seed {seed}: a false alarm"
    assert min(outcomes[True], outcomes[False]) > 50


@pytest.mark.parametrize("lease", [0, 1])
def test_mirror_larger_than_a_page_is_verified_only_with_a_leased_record(lease: int) -> None:
    records = [KeyValue(key=b"k%d" % number, mod_revision=number, lease=lease) for number in range(1, PAGE_KEYS + 2)]
    proof = MirrorProof(b"a", b"z", 0)
    proof.note_reconnect(len(records))
    reads = proof.plan({record.key: record for record in records}, len(records))
    if lease:
        assert [one.records for one in reads] == [records[-1:]]
    else:
        assert reads is None


async def replay(kv: Client, histories: list[list[Write]], revisions: int) -> None:
    """Write the first revisions of several histories, each under its own prefix."""
    for index in range(revisions):
        then = [Put("revision", "")]
        for number, writes in enumerate(histories):
            name, value, lease = writes[index]
            key = b"%d/%s" % (number, name)
            then.append(Delete(key) if value is None else Put(key, value, lease=lease or None))
        await kv.txn(then=then)


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize("server", ["kvserver", "etcd"])
async def test_mirrors_converge_on_another_history_and_unaffected_ones_keep_their_watches(
    server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0.2)
    # Disable the check for a replaced store, which would detect most cases before the mirrors do.
    monkeypatch.setattr(StoreIdentity, "check", AsyncMock(return_value=StoreChange.NONE))
    reconnected = REVISIONS - 3
    pairs = [pair_of_histories(Random(seed), reconnected) for seed in range(60)]
    old_histories, new_histories = map(list, zip(*pairs, strict=True))
    async with AsyncExitStack() as stack:
        nodes = [stack.enter_context(GenuineEtcd() if server == "etcd" else EmbeddedNode()) for _ in range(2)]
        proxy = await stack.enter_async_context(FaultProxy(nodes[0].endpoint))
        old, new, client = [
            await stack.enter_async_context(Client(one.endpoint, timeout=SECONDS_MAX)) for one in (*nodes, proxy)
        ]
        for kv, lease in ((old, 1), (new, 1), (new, 2)):
            await kv.rpc.lease.grant(LeaseGrantRequest(ID=lease, TTL=600))
        mirrors = [Mirror(client, b"%d/" % number, on_change=lambda _: None) for number in range(len(pairs))]
        for mirror in mirrors:
            stack.push_async_callback(mirror.close)

        async def converge_on(kv: Client) -> None:
            for number, mirror in enumerate(mirrors):
                stored = {record.key: record for record in raw_records(await kv.range(f"{number}/", prefix=True))}
                await eventually(lambda mirror=mirror, stored=stored: mirror.state == stored)
            await watching(client)

        # Half of the mirrors see the old history as events, and the others only as a listing.
        await asyncio.gather(*(mirror.start() for mirror in mirrors[::2]))
        await replay(old, old_histories, reconnected)
        await asyncio.gather(*(mirror.start() for mirror in mirrors[1::2]))
        await replay(new, new_histories, REVISIONS)
        await converge_on(old)
        unaffected = {
            mirror._subscription
            for mirror, (first, second) in zip(mirrors[::2], pairs[::2], strict=True)
            if first[:reconnected] == second[:reconnected]
        }
        proxy.redirect(nodes[1].endpoint)
        await converge_on(new)
        await eventually(lambda: not tasks_in(prefix_mirror.__name__))
        assert unaffected
        assert unaffected <= set(watches(client))
