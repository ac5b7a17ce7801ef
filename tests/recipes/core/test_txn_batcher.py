"""Merging the txns of one iteration of the event loop."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.errors import Code
from recipes import Get, LeaseNotFoundError, OutcomeUnknownError, Put, Version
from recipes._core.txn_batcher import TxnBatcher
from tests.support.interceptor import Requests

pytestmark = pytest.mark.asyncio


def create(batcher, key, **options):
    return batcher.txn([Version(key) == 0], [Put(key, key, **options), Get(key), Get("other")], [Get(key)])


@pytest.mark.parametrize(("parts", "txns"), [(1, 1), (42, 1), (43, 2), (200, 5)])
async def test_each_part_of_a_merged_txn_gets_its_own_results(kv, monkeypatch, parts, txns):
    batcher = TxnBatcher(kv)
    requests = Requests(kv, monkeypatch)
    keys = [f"key{number}" for number in range(parts)]
    results = await asyncio.gather(*(create(batcher, key) for key in keys))
    assert requests.sent == ["Txn"] * txns
    assert [result.range(1)[0].text for result in results] == keys
    assert all(result.revision == result.range(1)[0].create_revision for result in results)


async def test_conditions_count_against_the_limit_of_a_merged_txn(kv, monkeypatch):
    batcher = TxnBatcher(kv)
    requests = Requests(kv, monkeypatch)
    assert all(await asyncio.gather(*(batcher.txn([Version("a") == 0] * 64, [Get("a")]) for _ in range(4))))
    assert requests.sent == ["Txn"] * 2


async def test_false_condition_and_rejection_affect_only_their_own_part(kv):
    batcher = TxnBatcher(kv)
    await kv.put("taken", "earlier")
    free, taken = await asyncio.gather(create(batcher, "free"), create(batcher, "taken"))
    assert (free.succeeded, taken.succeeded, taken.range(0)[0].text) == (True, False, "earlier")

    parts = create(batcher, "valid"), create(batcher, "invalid", lease=12345)
    valid, invalid = await asyncio.gather(*parts, return_exceptions=True)
    assert valid.succeeded
    assert isinstance(invalid, LeaseNotFoundError)


async def test_lost_response_is_reported_to_every_write_and_to_no_read(kv, monkeypatch):
    batcher = TxnBatcher(kv)
    requests = Requests(kv, monkeypatch)
    lost = OutcomeUnknownError(Code.UNAVAILABLE, "the response was lost")
    requests.fail("Txn", lost)
    parts = create(batcher, "a"), create(batcher, "b"), batcher.txn(then=[Get("a")])
    *writes, read = await asyncio.gather(*parts, return_exceptions=True)
    assert writes == [lost, lost]
    assert not read.range(0)
    assert len(requests.sent) == 2


async def test_cancelling_the_first_caller_does_not_affect_the_others(kv):
    batcher = TxnBatcher(kv)
    first, second = (asyncio.create_task(create(batcher, key)) for key in "ab")
    await asyncio.sleep(0)
    first.cancel()
    assert (await second).range(1)[0].text == "b"
