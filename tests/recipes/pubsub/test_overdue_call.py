"""A handler that outlives its timeout keeps its keys."""

import asyncio
import shlex
import threading
from contextlib import suppress
from typing import Literal

import pytest
from pydantic import BaseModel

from recipes import Service, Topic
from recipes._core.handlers import attempt
from recipes.pubsub.consumer_group.admin.steering import SkipOutcome, skip_message
from recipes.pubsub.consumer_group.delivery import delivery
from tests.recipes.pubsub.groups import KEYS, causes
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

GIVEN_UP = "is still running, but its keys proceed because"
OTHER = 99


class Price(BaseModel):
    kind: Literal["price"] = "price"
    value: int


class Catalogue:
    """An application whose first call stalls before it writes, and reports that to ``on_stall``."""

    def __init__(self, kv, endpoint, namespace, on_stall):
        self.on_stall = on_stall
        self.topic = Topic(kv, "orders")
        self.connection = {"endpoints": endpoint, "namespace": namespace}
        self.writes = []
        self.has_stalled = False
        self.proceed = threading.Event()

    def service(self, form, *, drain=SECONDS_MAX, **options):
        loop = asyncio.get_running_loop()

        def batch(prices: list[Price]) -> None:
            if not self.has_stalled:
                self.has_stalled = True
                loop.call_soon_threadsafe(self.on_stall)
                self.proceed.wait()
            self.writes.extend(price.value for price in prices)

        def single(price: Price) -> None:
            batch([price])

        async def to_thread(price: Price) -> None:
            await asyncio.to_thread(single, price)

        async def batch_to_thread(prices: list[Price]) -> None:
            await asyncio.to_thread(batch, prices)

        async def uncancellable(price: Price) -> None:
            work = asyncio.ensure_future(asyncio.to_thread(single, price))
            while not work.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.shield(work)

        options |= {"batch": 2} if "batch" in form else {"match": "kind"} if form == "kinds" else {}
        handler = {one.__name__: one for one in (batch, to_thread, batch_to_thread, uncancellable)}.get(form, single)
        svc = Service("billing", **self.connection, ttl=600, drain=drain)
        svc.topic("orders", shards=1)
        svc.subscribe("orders", timeout=0.05, retry_delay=0, keep=None, **options)(handler)
        return svc

    async def publish(self, **options):
        await self.topic.publish_many([Price(value=value) for value in (1, 2, 3)], **options)

    async def dead_letters(self):
        return [(one.message.json()["value"], one.tries) for one in await self.topic.consume("billing").dead_letters()]


@pytest.fixture
def catalogue(kv, endpoint, namespace, monkeypatch):
    """Only the stalled call's timer runs, so that a slow machine cannot make another call time out."""
    attempts = []
    start_timeout = attempt.Attempt._start_timeout

    def postpone_timeout(self, seconds):
        attempts.append((self, seconds))

    monkeypatch.setattr(attempt.Attempt, "_start_timeout", postpone_timeout)
    monkeypatch.setattr(attempt, "UNWIND_SECONDS", 0)
    application = Catalogue(kv, endpoint, namespace, on_stall=lambda: start_timeout(*attempts[0]))
    yield application
    application.proceed.set()


@pytest.mark.parametrize(
    ("form", "publish_id"),
    [
        ("single", "teapot"),
        *((form, None) for form in ("single", "kinds", "batch", "uncancellable", "to_thread", "batch_to_thread")),
    ],
)
async def test_key_waits_for_the_call_while_other_keys_use_its_slot(catalogue, form, publish_id, caplog, monkeypatch):
    monkeypatch.setattr(delivery, "THREAD_TIMEOUTS_MAX", 10_000)
    monkeypatch.setattr(attempt, "UNWIND_SECONDS", SECONDS_MAX if "to_thread" in form else 0)
    await catalogue.publish(key="teapot", id=publish_id)
    async with catalogue.service(form, max_tries=None, retry_on=TimeoutError) as svc:
        await eventually(lambda: causes(svc, "handler_overdue"))
        await svc.publish("orders", Price(value=OTHER), key="kettle")
        await eventually(lambda: catalogue.writes)
        assert set(catalogue.writes) == {OTHER}
        catalogue.proceed.set()
        await eventually(lambda: 3 in catalogue.writes and not causes(svc, "handler_overdue"))
    assert catalogue.writes[-1] == 3
    assert await catalogue.dead_letters() == []
    assert GIVEN_UP not in caplog.text
    assert "add TimeoutError" not in caplog.text


@pytest.mark.parametrize("form", ["single", "batch"])
async def test_messages_without_a_key_wait_for_nothing(catalogue, form, caplog):
    await catalogue.publish()
    async with catalogue.service(form, max_tries=None):
        await eventually(lambda: 3 in catalogue.writes)
    assert "its keys" not in caplog.text


@pytest.mark.parametrize(
    ("form", "max_tries", "dead"), [("single", 1, [(1, 1)]), ("single", 3, [(1, 3)]), ("batch", 2, [])]
)
async def test_key_proceeds_with_a_warning_after_max_tries_timeouts(catalogue, form, max_tries, dead, caplog):
    await catalogue.publish(key="teapot")
    async with catalogue.service(form, max_tries=max_tries) as svc:
        await eventually(lambda: 3 in catalogue.writes and not causes(svc, "handler_overdue"))
    assert set(catalogue.writes) == ({2, 3} if dead else {1, 2, 3})
    assert await catalogue.dead_letters() == dead
    assert GIVEN_UP in caplog.text


@pytest.mark.parametrize(("max_tries", "cause"), [(None, "its thread has not returned"), (2, "it has used up")])
async def test_hung_thread_of_an_async_handler_uses_no_attempts_and_stops_its_key_for_a_limited_time(
    catalogue, max_tries, cause, caplog, monkeypatch
):
    monkeypatch.setattr(attempt, "UNWIND_SECONDS", SECONDS_MAX)
    if max_tries:
        monkeypatch.setattr(delivery, "THREAD_TIMEOUTS_MAX", 10_000)
    await catalogue.publish(key="teapot")
    async with catalogue.service("to_thread", max_tries=max_tries) as svc:
        await eventually(lambda: 3 in catalogue.writes and not causes(svc, "handler_overdue"))
        assert catalogue.writes == [1, 2, 3]
        catalogue.proceed.set()
    assert caplog.text.count(GIVEN_UP) == 1
    assert f"{GIVEN_UP} {cause}" in caplog.text


@pytest.mark.parametrize("form", ["single", "batch"])
async def test_skip_that_the_problem_advises_frees_the_key(catalogue, kv, form, caplog):
    await catalogue.publish(key="teapot")
    async with catalogue.service(form, max_tries=None) as svc:
        await eventually(lambda: causes(svc, "handler_overdue"))
        [problem] = [one for one in svc.health().problems if one.kind == "handler_overdue"]
        *command, message_id = shlex.split(problem.remedy.partition(": ")[2].partition(" --namespace")[0])
        assert command == ["kvctl", "topics", "skip", "orders", "billing"]
        assert (await skip_message(kv, KEYS, "billing", message_id)).outcome is SkipOutcome.DEAD
        await eventually(lambda: 3 in catalogue.writes and not causes(svc, "handler_overdue"))
    assert set(catalogue.writes) == {2, 3}
    assert GIVEN_UP in caplog.text


async def test_shard_is_handed_over_only_after_the_call_has_returned(catalogue, kv, caplog):
    async def has_left() -> bool:
        return not (await kv.range(KEYS.partitions("billing") + "members/", prefix=True)).count

    await catalogue.publish(key="teapot")
    async with catalogue.service("single", max_tries=None) as old:
        await eventually(lambda: causes(old, "handler_overdue"))
        stopping = asyncio.create_task(old.stop())
        await eventually(has_left)
        async with catalogue.service("single", max_tries=None):
            assert not stopping.done()
            catalogue.proceed.set()
            await stopping
            await eventually(lambda: 3 in catalogue.writes)
    assert catalogue.writes == sorted(catalogue.writes)
    assert GIVEN_UP not in caplog.text


@pytest.mark.parametrize("max_tries", [5, None])
async def test_timeout_that_retry_on_does_not_list_dead_letters_with_a_warning(catalogue, max_tries, caplog):
    await catalogue.publish(key="teapot")
    async with catalogue.service("single", max_tries=max_tries, retry_on=KeyError):
        assert ("add TimeoutError to retry_on" in caplog.text) == (max_tries is None)
        await eventually(lambda: 3 in catalogue.writes)
    assert await catalogue.dead_letters() == [(1, 1)]
    assert GIVEN_UP in caplog.text


async def test_end_of_the_drain_gives_up_on_the_call_with_a_warning(catalogue, caplog):
    await catalogue.publish(key="teapot")
    async with catalogue.service("single", max_tries=None, drain=0) as svc:
        await eventually(lambda: causes(svc, "handler_overdue"))
    assert f"{GIVEN_UP} the drain period ended" in caplog.text
    assert (catalogue.writes, causes(svc, "handler_overdue")) == ([], [])
