"""The search for leased keys: its ranges, its requests, and keys that appear while it runs."""

from __future__ import annotations

from itertools import pairwise, product

import pytest

from recipes import Lock, Put
from recipes.locks import leased_range
from recipes.locks.leased_range import LeaseSearch, _split, leased_keys
from tests.recipes.locks.harness import Harness, after

pytestmark = pytest.mark.one_server_suffices


def test_split_covers_a_range_with_adjacent_parts_and_always_makes_progress() -> None:
    bounds = [b"a", *(b"a" + bytes(tail) for size in (1, 2) for tail in product([0, 1, 16, 17, 255], repeat=size))]
    for start, end in product(bounds, repeat=2):
        if start < end:
            parts = _split(start, end)
            assert (parts[0][0], parts[-1][1]) == (start, end)
            assert all(left[1] == right[0] for left, right in pairwise(parts))
            assert all(low < high for low, high in parts)
            assert len(parts) <= leased_range._PARTS + 1


@pytest.mark.parametrize(
    ("start", "end", "cuts"),
    [
        (b"a/1x", b"a/3y", [b"a/2", b"a/3"]),
        (b"a", b"a\x01x", [b"a\x00", b"a\x01"]),
        (b"a", b"a\x0fx", [b"a%c" % byte for byte in range(16)]),
        (b"a\x01", b"a\x21x", [b"a%c" % byte for byte in range(3, 34, 2)]),
    ],
)
def test_split_cuts_evenly_at_the_first_byte_that_differs(start: bytes, end: bytes, cuts: list[bytes]) -> None:
    assert _split(start, end) == list(pairwise([start, *cuts, end]))


@pytest.mark.asyncio
async def test_queue_without_data_is_read_with_one_request_oldest_first(harness: Harness) -> None:
    keys = [await harness.competitor(name) for name in "yx" * 6]
    assert [item.key for item in await leased_keys(harness.kv, b"x/", b"y/")] == keys
    assert (harness.requests, harness.timeouts) == (["search"], [None])


@pytest.mark.asyncio
async def test_search_of_many_ranges_stays_within_the_limit_of_a_txn(harness: Harness) -> None:
    prefixes = [b"%d/" % number for number in range(130)]
    for part in (prefixes[:65], prefixes[65:]):
        await harness.other.txn(then=[Put(prefix + b"a", "", lease=harness.session) for prefix in part])
    assert len(await leased_keys(harness.kv, *prefixes)) == len(prefixes)


@pytest.mark.asyncio
async def test_search_omits_keys_created_after_its_first_response_and_shares_one_timeout(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def join_later() -> None:
        clock[0] += 10
        await harness.other.put("x/7-later", "", lease=harness.session)

    clock = [1000.0]
    monkeypatch.setattr(leased_range, "now", lambda: clock[0])
    await harness.other.txn(then=[Put(f"x/{number}", "data") for number in range(10)])
    await harness.other.put("x/8-earlier", "", lease=harness.session)
    harness.script(after(join_later))
    assert [item.key for item in await leased_keys(harness.kv, b"x/", timeout=100)] == ["x/8-earlier"]
    assert harness.timeouts == [100, 90]


@pytest.mark.asyncio
async def test_holder_of_a_lock_without_data_is_read_with_one_request(harness: Harness) -> None:
    lock = Lock(harness.kv, "x")
    assert await lock.holder() is None
    key = await harness.competitor("x")
    assert (await lock.holder()).key == key
    assert harness.requests == ["range", "range"]


@pytest.mark.asyncio
async def test_sample_of_a_mixed_range_has_only_the_name_of_its_last_key(harness: Harness) -> None:
    await harness.competitor("x")
    keys = [await harness.data("x") for _ in range(3)]
    response = await harness.other.rpc.kv.txn(LeaseSearch(harness.kv.namespace + b"x/").request())
    sample = response.responses[0].response_txn.responses[0].response_txn.responses[-1].response_range
    assert [(item.key, item.value) for item in sample.kvs] == [(harness.kv.namespace + keys[-1].encode(), b"")]
