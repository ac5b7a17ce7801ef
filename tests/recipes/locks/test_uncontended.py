"""A lock that was free the last time is tried with a smaller txn, and a wrong guess costs only a request."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvserver.proto.rpc_pb2 import TxnRequest
from recipes import Client, Lock, Session
from recipes.client.transport.channel import Channel
from recipes.locks import wait_rules
from recipes.testing import FaultProxy
from tests.recipes.conftest import Connect

pytestmark = pytest.mark.asyncio

NAME = "jobs/nightly"
SECONDS = 60
OPTIMISTIC, GENERAL = 1, 2
"""The operations of each kind of txn that joins the queue."""


def record_joins(client: Client, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that receives the number of operations of each of the client's txns that puts a key."""
    joins: list[int] = []
    unary = Channel.unary

    async def recorded(channel: Channel, path: bytes, message: bytes, *args: Any, **kwargs: Any) -> bytes:
        if channel is client._channel and path.endswith(b"/Txn"):
            operations = TxnRequest.FromString(message).success
            if any(operation.HasField("request_put") for operation in operations):
                joins.append(len(operations))
        return await unary(channel, path, message, *args, **kwargs)

    monkeypatch.setattr(Channel, "unary", recorded)
    return joins


async def test_free_lock_is_acquired_again_with_one_small_txn(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await kv.put(f"{NAME}/status", "data is no contender")
    joins = record_joins(kv, monkeypatch)
    for _ in range(3):
        async with Lock(kv, NAME, ttl=SECONDS) as held:
            assert (await kv.range(held.key)).first.create_revision == held.fencing_token
    assert joins == [GENERAL, OPTIMISTIC, OPTIMISTIC]


async def test_lock_fast_path_falls_back_to_waiting_when_contended_and_is_skipped_next_time(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = Lock(kv, NAME, ttl=SECONDS)
    async with lock:
        pass
    joins = record_joins(kv, monkeypatch)
    other = await connect()
    async with Lock(other, NAME, ttl=SECONDS) as first, other.watch(NAME, prefix=True) as events:
        acquiring = asyncio.ensure_future(lock.acquire())
        await events.next(SECONDS)
        assert not acquiring.done()
    second = await asyncio.wait_for(acquiring, SECONDS)
    assert second.fencing_token > first.fencing_token
    await lock.release()
    async with lock:
        assert joins == [OPTIMISTIC, GENERAL, GENERAL]


async def test_optimistic_lock_acquire_recognises_its_key_after_a_lost_response(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    observer = await connect()
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        Session(kv, ttl=SECONDS) as session,
    ):
        lock = Lock(kv, NAME, session=session)
        wait_rules.remember_uncontended(kv, f"{NAME}/".encode())
        async with observer.watch(NAME, prefix=True) as events:
            proxy.hold_answers()
            acquiring = asyncio.ensure_future(lock.acquire())
            queued = await events.next(SECONDS)
            proxy.drop()
            proxy.restore()
            held = await asyncio.wait_for(acquiring, SECONDS)
        assert not wait_rules.take_uncontended(kv, f"{NAME}/".encode())
        assert (held.key, held.fencing_token) == (queued.key, queued.item.create_revision)
        await lock.release()
        assert not await observer.range(NAME, prefix=True)


async def test_cache_of_uncontended_lock_names_is_bounded(kv: Client) -> None:
    prefixes = [b"%d/" % number for number in range(3 * wait_rules.REMEMBERED_MAX)]
    for prefix in prefixes:
        wait_rules.remember_uncontended(kv, prefix)
    assert 0 < sum(wait_rules.take_uncontended(kv, prefix) for prefix in prefixes) <= wait_rules.REMEMBERED_MAX


async def test_cache_of_uncontended_lock_names_starts_over_when_it_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_rules, "REMEMBERED_MAX", 2)
    client = Client("127.0.0.1:1")
    for prefix in (b"a/", b"b/", b"c/", b"d/"):
        wait_rules.remember_uncontended(client, prefix)
    taken = [wait_rules.take_uncontended(client, prefix) for prefix in (b"a/", b"b/", b"c/", b"d/", b"d/")]
    assert taken == [False, False, True, True, False]
