"""A cancelled holder keeps its lock until the calls that it has left on threads have returned."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import asynccontextmanager, suppress

import anyio
import pytest

from recipes import Client, Election, Lock, MultiLock, RWLock, Semaphore
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio


@asynccontextmanager
async def acquired(kv: Client, ttl: int):
    lock = Lock(kv, "x", ttl=ttl)
    await lock.acquire()
    try:
        yield
    finally:
        await lock.release()


HOLDERS = {
    "lock": lambda kv, ttl: Lock(kv, "x", ttl=ttl),
    "multilock": lambda kv, ttl: MultiLock(kv, ["x", "y"], ttl=ttl),
    "rwlock": lambda kv, ttl: RWLock(kv, "x", ttl=ttl).write_lock(),
    "semaphore": lambda kv, ttl: Semaphore(kv, "x", 1, ttl=ttl),
    "election": lambda kv, ttl: Election(kv, "x", ttl=ttl).lead(),
    "acquire": acquired,
}
BRIDGES = {
    "to_thread": asyncio.to_thread,
    "run_in_executor": lambda function: asyncio.get_running_loop().run_in_executor(None, function),
    "anyio": lambda function: anyio.to_thread.run_sync(function, abandon_on_cancel=True),
}


class Call:
    """A blocking call that runs until the test lets it return."""

    def __init__(self) -> None:
        self.has_begun = threading.Event()
        self.may_return = threading.Event()

    def __call__(self) -> None:
        self.has_begun.set()
        self.may_return.wait(2 * SECONDS_MAX)


@pytest.fixture
def endpoint(node) -> str:
    return node.endpoint


@pytest.fixture
def call() -> Iterator[Call]:
    call = Call()
    yield call
    call.may_return.set()


async def is_free(kv: Client) -> bool:
    return not any(item.lease_id for item in await kv.range("x/", prefix=True))


async def cancel_during(call: Call, holder, bridge) -> None:
    async def hold() -> None:
        async with holder:
            await bridge(call)

    task = asyncio.create_task(hold())
    await eventually(call.has_begun.is_set)
    task.cancel()
    await asyncio.wait({task})
    assert task.cancelled()


@pytest.mark.parametrize(
    ("holder", "bridge"), [*((name, "to_thread") for name in HOLDERS), ("lock", "run_in_executor"), ("lock", "anyio")]
)
async def test_lock_stays_until_the_thread_has_returned(kv: Client, call: Call, holder: str, bridge: str) -> None:
    await cancel_during(call, HOLDERS[holder](kv, 60), BRIDGES[bridge])
    assert not await is_free(kv)
    call.may_return.set()
    await eventually(lambda: is_free(kv))


async def test_failure_in_a_task_group_keeps_the_lock_for_the_thread_of_a_sibling(kv: Client, call: Call) -> None:
    with suppress(ExceptionGroup):
        async with Lock(kv, "x", ttl=60), asyncio.TaskGroup() as group:
            group.create_task(asyncio.to_thread(call))
            await eventually(call.has_begun.is_set)
            raise KeyError
    assert not await is_free(kv)
    call.may_return.set()
    await eventually(lambda: is_free(kv))


@pytest.mark.parametrize("bridge", BRIDGES)
async def test_thread_from_before_the_lock_does_not_delay_its_release(kv: Client, call: Call, bridge: str) -> None:
    unrelated = asyncio.ensure_future(BRIDGES[bridge](call))
    await eventually(call.has_begun.is_set)
    with suppress(TimeoutError):
        async with Lock(kv, "x", ttl=60):
            raise TimeoutError
    assert await is_free(kv)
    call.may_return.set()
    await unrelated


@pytest.mark.slow
@pytest.mark.parametrize("bridge", BRIDGES)
async def test_background_thread_delays_the_release_only_for_a_while(kv: Client, call: Call, bridge: str) -> None:
    with suppress(TimeoutError):
        async with Lock(kv, "x", ttl=2):
            background = asyncio.ensure_future(BRIDGES[bridge](call))
            await eventually(call.has_begun.is_set)
            raise TimeoutError
    await eventually(lambda: is_free(kv))
    assert not background.done()
    call.may_return.set()
    await background


@pytest.mark.slow
async def test_abandoned_thread_keeps_the_lock_beyond_its_ttl_and_is_reported(kv: Client, call: Call, caplog) -> None:
    await cancel_during(call, Lock(kv, "x", ttl=3), asyncio.to_thread)
    await eventually(lambda: "stays held until a thread" in caplog.text)
    assert not await is_free(kv)
    call.may_return.set()
    await eventually(lambda: is_free(kv))
