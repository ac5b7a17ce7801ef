"""A permit of a service's lock waits for the older keys of the mutex with the same name."""

from __future__ import annotations

import pytest

from recipes import AcquireTimeoutError
from recipes.locks import contender
from recipes.locks import semaphore as semaphore_module
from recipes.locks.semaphore import DeclaredSemaphore
from recipes.locks.wait_rules import Permits
from tests.recipes.locks.harness import TTL, Harness, result

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.fixture
def semaphore(harness: Harness) -> DeclaredSemaphore:
    return DeclaredSemaphore(harness.kv, "x", 2, session=harness.session)


@pytest.mark.parametrize("blocking", [True, False])
async def test_free_permit_takes_one_request_and_stores_its_limit_only_in_its_key(
    harness: Harness, semaphore: DeclaredSemaphore, blocking: bool
) -> None:
    held = await semaphore.acquire(blocking)
    assert harness.requests == ["put"]
    assert held.key.endswith("-of-2")
    assert await harness.other.get("x/size") is None


@pytest.mark.parametrize("queues", [["x"], ["x/permits", "x/permits"]], ids=["mutex", "permits"])
async def test_failed_try_acquire_leaves_no_key(harness: Harness, semaphore: DeclaredSemaphore, queues) -> None:
    for queue in queues:
        await harness.competitor(queue)
    assert await result(semaphore.try_acquire()) is None
    assert (await harness.own_keys(), harness.timers) == ([], [])


@pytest.mark.parametrize("blocking", [True, False])
async def test_permit_ignores_a_lock_with_a_longer_name(
    harness: Harness, semaphore: DeclaredSemaphore, blocking: bool
) -> None:
    await harness.competitor("x/7")
    assert await result(semaphore.acquire(blocking))


async def test_permit_watches_the_newest_older_key_of_the_mutex_and_ignores_later_ones(
    harness: Harness, semaphore: DeclaredSemaphore
) -> None:
    keys = [await harness.competitor("x") for _ in range(3)]
    task = await harness.waiting(semaphore.acquire())
    await harness.competitor("x")
    while keys:
        await harness.until_watched(keys[-1])
        await harness.delete(keys.pop())
    await result(task)


async def test_permit_that_waits_only_for_permits_does_not_search_for_the_mutex(
    harness: Harness, semaphore: DeclaredSemaphore
) -> None:
    keys = [await harness.competitor("x/permits", suffix="-of-2") for _ in range(2)]
    task = await harness.waiting(semaphore.acquire())
    await harness.delete(keys[0])
    await result(task)
    assert harness.requests == ["put", "put"]


@pytest.mark.parametrize(
    ("queues", "owners"),
    [
        (["x/permits", "x/permits"], "0, 1"),
        (["x/permits", "x", "x/permits", "x"], "0"),
        (["x", "x", "x/permits"], "0"),
    ],
)
async def test_timeout_names_the_holders_but_no_waiter(
    harness: Harness, semaphore: DeclaredSemaphore, monkeypatch: pytest.MonkeyPatch, queues: list[str], owners: str
) -> None:
    for module in (contender, semaphore_module):
        monkeypatch.setattr(module, "HOLDERS_SECONDS", TTL)
    for number, queue in enumerate(queues):
        await harness.competitor(queue, str(number))
    task = await harness.waiting(semaphore.acquire(timeout=TTL))
    harness.script()
    harness.time_out()
    with pytest.raises(AcquireTimeoutError, match=f"; it is held by {owners}$"):
        await result(task)
    assert harness.requests.count("search") == (2 if "x" in queues else 1)


async def test_rule_without_a_size_key_stores_no_size(harness: Harness) -> None:
    await Permits(b"x/", 2).settle(harness.kv, TTL)
    assert harness.requests == []
