"""Merging the txns of one iteration of the event loop."""

from __future__ import annotations

import asyncio
import gc
import sys
from unittest.mock import Mock

import pytest

from kvserver.errors import Code
from kvserver.proto.rpc_pb2 import TxnRequest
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


async def test_parts_of_different_lengths_get_their_own_results(kv):
    batcher = TxnBatcher(kv)
    for key in "abc":
        await kv.put(key, key)
    long, short = await asyncio.gather(batcher.txn(then=[Get("a"), Get("b")]), batcher.txn(then=[Get("c")]))
    assert (long.range(-1)[0].text, short.range(0)[0].text) == ("b", "c")


async def test_single_part_with_a_false_condition_is_sent_once(kv, monkeypatch):
    await kv.put("taken", "earlier")
    requests = Requests(kv, monkeypatch)
    assert not await create(TxnBatcher(kv), "taken")
    assert requests.sent == ["Txn"]


async def test_merged_txn_has_the_timeout_of_its_first_part(kv, monkeypatch):
    batcher = TxnBatcher(kv)
    send = Mock(wraps=kv.rpc.kv.txn)
    monkeypatch.setattr(kv.rpc.kv, "txn", send)
    await asyncio.gather(batcher.send(TxnRequest(), timeout=70), batcher.send(TxnRequest(), timeout=80))
    assert [call.kwargs["timeout"] for call in send.call_args_list] == [70]


async def test_outage_is_not_logged_after_all_callers_were_cancelled(kv, monkeypatch, caplog):
    batcher = TxnBatcher(kv)
    failed = Requests(kv, monkeypatch).fail("Txn", OutcomeUnknownError(Code.UNAVAILABLE, "the response was lost"))
    callers = [asyncio.create_task(create(batcher, key)) for key in "ab"]
    await asyncio.sleep(0)
    while callers:
        callers.pop().cancel()
    await failed.wait()
    await kv.get("a")
    gc.collect()
    assert "never retrieved" not in caplog.text


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
async def test_txns_of_eager_tasks_are_merged(kv):
    batcher = TxnBatcher(kv)
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    results = await asyncio.gather(create(batcher, "a"), create(batcher, "b"))
    assert [result.range(1)[0].text for result in results] == ["a", "b"]
    assert results[0].revision == results[1].revision
