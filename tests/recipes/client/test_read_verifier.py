"""The checks of one client share their txns."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.proto.rpc_pb2 import RangeRequest
from recipes import Client, UnavailableError
from recipes.client import read_verifier
from recipes.client.internals import raw_records
from recipes.client.read_verifier import TXN_READS_MAX, ExpectedRead
from tests.recipes.client.scripted import offline_client, script
from tests.recipes.discovery.interception import round_trips
from tests.support.clock import NEVER
from tests.support.interceptor import Requests

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


def start_check(kv: Client, count: int, delay: float = 0) -> asyncio.Task[bool]:
    read = ExpectedRead(RangeRequest(key=kv.namespace + b"missing"), count)
    return asyncio.create_task(kv._core.verifier.verify(lambda: [read], delay))


async def test_checks_fill_each_txn_and_get_their_own_outcomes(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = Requests(kv, monkeypatch)
    counts = [number % 3 for number in range(2 * TXN_READS_MAX)]
    assert await asyncio.gather(*(start_check(kv, count) for count in counts)) == [count == 0 for count in counts]
    assert requests.sent == ["Txn", "Txn"]


async def test_next_check_takes_over_from_a_cancelled_one(kv: Client) -> None:
    first = start_check(kv, 0, NEVER)
    second = start_check(kv, 0)
    await round_trips(kv)
    assert not second.done()
    first.cancel()
    assert await second


async def test_check_that_exceeds_a_txn_is_not_confirmed(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await kv.put("large", "x" * 100)
    read = ExpectedRead(RangeRequest(key=kv.namespace + b"large"), 1, raw_records(await kv.range("large")))
    assert await kv._core.verifier.verify(lambda: [read], 0)
    monkeypatch.setattr(read_verifier, "TXN_BYTES_MAX", 100)
    assert not await kv._core.verifier.verify(lambda: [read], 0)


async def test_failed_txn_is_raised_to_each_of_its_checks() -> None:
    client = offline_client()
    client.rpc.kv.txn = script(UnavailableError("down"))
    outcomes = await asyncio.gather(start_check(client, 0), start_check(client, 1), return_exceptions=True)
    assert ([type(outcome) for outcome in outcomes], client.rpc.kv.txn.call_count) == ([UnavailableError] * 2, 1)
