"""The search for handlers that wait for each other's backlogs, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from recipes._core.handlers.rings import RingSearch
from tests.recipes.backlogs.fake_store import FakeStore
from tests.support.virtual_time import elapsed, in_virtual_time


def consumer(backlog: str, group: str = ""):
    return b"", f"{backlog}/waiters/", group


async def finds_ring(store: FakeStore, source, blocker) -> bool:
    """Wait for five seconds for the backlog that ``blocker`` consumes, and return whether that is part of a ring."""
    search = RingSearch()
    assert not search.is_ring(source, [blocker])
    running = asyncio.create_task(search.run(store, source, blocker[1]))
    for _ in range(5):
        await asyncio.sleep(1)
        is_ring = search.is_ring(source, [blocker])
    await running
    assert not search.is_ring(source, [blocker])
    return is_ring


A, B, C = map(consumer, "abc")


@pytest.mark.parametrize(
    ("waits", "in_ring"),
    [
        pytest.param([(A, B), (B, A)], [True, True], id="ring of two"),
        pytest.param([(A, B), (B, C), (C, A)], [True, True, True], id="ring of three"),
        pytest.param([(A, B), (B, C)], [False, False], id="chain"),
        pytest.param([(A, B), (B, A), (C, A)], [True, True, False], id="waits for a ring"),
        pytest.param([(A, B), (B, consumer("a", "other"))], [False, False], id="another group is behind"),
    ],
)
@in_virtual_time()
async def test_only_handlers_that_wait_for_themselves_find_a_ring(monkeypatch, waits, in_ring) -> None:
    store = FakeStore(monkeypatch)
    assert await asyncio.gather(*(finds_ring(store, *wait) for wait in waits)) == in_ring
    assert (store.values, store.leases) == ({}, {})


@pytest.mark.parametrize(("blockers", "is_ring"), [([], False), ([B], False), ([B, A], True)])
def test_consumer_that_waits_for_itself_is_a_ring_without_a_search(blockers, is_ring) -> None:
    assert RingSearch().is_ring(A, blockers) == is_ring


@in_virtual_time()
async def test_search_writes_its_key_once_and_polls_until_two_seconds_after_the_last_refusal(monkeypatch) -> None:
    store = FakeStore(monkeypatch)
    search = RingSearch()
    search.is_ring(A, [B])
    await search.run(store, A, B[1])
    assert elapsed() == 2
    assert dict(store.times) == {
        "grant": [0],
        "range": [0, 0.5, 1, 1.5],
        "put": [0],
        "keep alive": [0.5, 1, 1.5, 2],
        "revoke": [2],
    }
