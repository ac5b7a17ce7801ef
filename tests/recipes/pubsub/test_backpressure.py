"""A handler that publishes to a full topic waits for room, and uses no attempt."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress

import pytest

from recipes import Client, Lock, Queue, Service, Topic, TopicFullError, sync
from recipes._core.backlogs import limit
from recipes._core.handlers import backpressure
from recipes._core.handlers.attempt import Attempt
from recipes.pubsub.consumer_group.admin.steering import skip_message
from recipes.pubsub.keys import TopicKeys
from tests.recipes.pubsub.groups import commit_prepared, take
from tests.recipes.pubsub.small_topics import CAPACITY, create_group, fill, payload
from tests.support.clock import NEVER
from tests.support.platforms import needs_fork
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.usefixtures("small_topics")]

WAITS = "waits for room"


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(backpressure, "POLL_SECONDS", 0.01)
    caplog.set_level(logging.INFO, "recipes")


@pytest.fixture
def new_service(endpoint: str, namespace: str) -> Callable[..., Service]:
    return lambda name, kind=Service, **options: kind(name, endpoints=endpoint, namespace=namespace, ttl=600, **options)


async def full_topic(kv: Client) -> tuple[Topic, int]:
    topic = Topic(kv, "orders")
    await create_group(topic)
    return topic, await fill(topic)


async def make_room(topic: Topic, messages: int) -> None:
    async with topic.consume("billing") as member:
        await take(member, messages)


@pytest.mark.guarantee
@pytest.mark.parametrize("style", ["single", "plain", "batch", "task group"])
async def test_pipeline_loses_nothing_while_its_last_subscriber_is_down(kv: Client, new_service, style: str) -> None:
    stage = new_service("stage")
    billing = new_service("billing")
    billed = set()

    async def single(text: str) -> None:
        await stage.publish("orders", text)

    def plain(text: str) -> None:
        asyncio.run_coroutine_threadsafe(single(text), loop).result()

    async def batch(texts: list[str]) -> None:
        for text in texts:
            await single(text)

    async def in_task_group(text: str) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(single(text))

    loop = asyncio.get_running_loop()
    handler = {"single": single, "plain": plain, "batch": batch, "task group": in_task_group}[style]
    stage.subscribe("carts", max_tries=1, retry_on=(OSError,), batch=3 if style == "batch" else None)(handler)

    @billing.subscribe("orders")
    async def bill(text: str) -> None:
        billed.add(int(text))

    async def are_both_topics_full() -> bool:
        with suppress(TopicFullError):
            while True:
                await carts.publish(payload(len(accepted)))
                accepted.append(len(accepted))
                assert len(accepted) < 5 * CAPACITY, "the first topic does not fill up"
        return len(accepted) > 3 * CAPACITY // 2 and await kv.get(TopicKeys("orders").full) is not None

    accepted: list[int] = []
    carts = Topic(kv, "carts")
    await create_group(Topic(kv, "orders"))
    async with stage:
        await eventually(lambda: kv.get(TopicKeys("carts").group("stage") + "begin"))
        await eventually(are_both_topics_full)
        async with billing:
            await eventually(lambda: billed == set(accepted))
    assert not await carts.consume("stage").dead_letters()


async def test_task_is_not_called_again_until_the_topic_has_room(kv: Client, new_service, caplog, monkeypatch) -> None:
    topic, waiting = await full_topic(kv)
    svc = new_service("shop")
    calls = []
    polls = []
    wait = backpressure.Refusal.wait

    async def counting_polls(refusal: backpressure.Refusal, may_wait: Callable[[], bool]) -> bool:
        return await wait(refusal, lambda: polls.append(None) or may_wait())

    monkeypatch.setattr(backpressure.Refusal, "wait", counting_polls)

    @svc.task(max_tries=1)
    async def place() -> None:
        calls.append("began")
        await svc.publish("orders", payload(0))
        calls.append("published")

    async with svc:
        await place.enqueue()
        await eventually(lambda: len(polls) > 5)
        assert calls == ["began"]
        await make_room(topic, waiting)
        await eventually(lambda: "published" in calls)
    assert calls == ["began", "began", "published"]
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


async def test_waiting_handler_leaves_the_only_slot_of_its_process_to_others(kv: Client, new_service, caplog) -> None:
    await full_topic(kv)
    svc = new_service("shop", concurrency=1)
    ran = asyncio.Event()

    @svc.subscribe("carts")
    async def place(text: str) -> None:
        await svc.publish("orders", text)

    @svc.task
    async def other() -> None:
        ran.set()

    async with svc:
        await svc.publish("carts", "first")
        await eventually(lambda: WAITS in caplog.text)
        await other.enqueue()
        await eventually(ran.is_set)


async def test_stop_releases_waiting_work_without_using_an_attempt(kv: Client, new_service, caplog) -> None:
    await full_topic(kv)
    svc = new_service("shop", drain=600)

    @svc.subscribe("carts", max_tries=1)
    async def place(text: str) -> None:
        await svc.publish("orders", text)

    @svc.task(name="place", max_tries=1)
    async def place_later() -> None:
        await svc.publish("orders", "later")

    async with svc:
        await svc.publish("carts", "first")
        await place_later.enqueue()
        await eventually(lambda: caplog.text.count(WAITS) == 2)
    async with Topic(kv, "carts").consume("shop") as member, Queue(kv, "place").consumer() as jobs:
        assert ((await member.next()).tries, (await anext(jobs)).tries) == (0, 1)


async def test_operator_can_skip_a_waiting_message(kv: Client, new_service, caplog) -> None:
    await full_topic(kv)
    svc = new_service("shop")
    carts = Topic(kv, "carts")

    @svc.subscribe("carts", keep=None)
    async def place(text: str) -> None:
        await svc.publish("orders", text)

    async with svc:
        await carts.publish("first")
        await eventually(lambda: WAITS in caplog.text)
        [message] = await carts.messages()
        await skip_message(kv, TopicKeys("carts"), "shop", message.id)
        await eventually(carts.consume("shop").dead_letters)


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_group_that_has_filled_a_topic_may_publish_to_it(kv: Client, new_service, is_blocking: bool) -> None:
    _, waiting = await full_topic(kv)
    svc = new_service("billing", sync.Service if is_blocking else Service)
    paid = []

    def plain(text: str) -> None:
        if text == "paid":
            paid.append(text)
        else:
            svc.publish("orders", "paid")

    async def coroutine(text: str) -> None:
        if text == "paid":
            paid.append(text)
        else:
            await svc.publish("orders", "paid")

    svc.subscribe("orders")(plain if is_blocking else coroutine)
    await (asyncio.to_thread(svc.start) if is_blocking else svc.start())
    try:
        await eventually(lambda: len(paid) == waiting)
    finally:
        await (asyncio.to_thread(svc.stop) if is_blocking else svc.stop())


async def test_only_groups_that_are_behind_may_publish_to_their_full_topic(kv: Client, new_service) -> None:
    async def publish_as(group: str) -> bool:
        svc = new_service(group)
        outcomes = []

        @svc.subscribe("orders")
        async def follow_up(text: str) -> None:
            try:
                await svc.publish("orders", payload(0))
                outcomes.append(True)
            except TopicFullError:
                outcomes.append(False)
            await stopped.wait()

        stopped = asyncio.Event()
        async with svc:
            await eventually(lambda: outcomes)
            stopped.set()
        return outcomes[0]

    topic = Topic(kv, "orders")
    for group in ("audit", "mail"):
        await create_group(topic, group)
    _, waiting = await full_topic(kv)
    async with topic.consume("mail") as member:
        await take(member, waiting - 1)
    assert (await publish_as("mail"), await publish_as("billing")) == (False, True)


async def test_waiting_plain_handler_goes_on_once_its_own_group_is_behind(kv: Client, new_service, caplog) -> None:
    topic = Topic(kv, "orders")
    await create_group(topic, "mail")
    late = await topic.prepare_publish_many([payload(0)] * (CAPACITY + 10))
    _, waiting = await full_topic(kv)
    async with topic.consume("mail") as member:
        await take(member, waiting - 1)
    svc = new_service("mail", sync.Service)
    published = []

    @svc.subscribe("orders")
    def follow_up(text: str) -> None:
        if text != "done":
            published.append(svc.publish("orders", "done"))

    await asyncio.to_thread(svc.start)
    try:
        await eventually(lambda: WAITS in caplog.text)
        await commit_prepared(kv, [late])
        await kv.delete(TopicKeys("orders").group("billing"), prefix=True)
        await eventually(lambda: published)
    finally:
        await asyncio.to_thread(svc.stop)


@needs_fork
@pytest.mark.processes
async def test_forked_child_of_a_handler_gets_the_error_of_a_full_topic(kv: Client, new_service) -> None:
    await full_topic(kv)
    svc = new_service("shop", sync.Service)
    exit_codes = []

    def publish_in_child() -> None:
        with pytest.raises(TopicFullError):
            svc.publish("orders", payload(0))

    @svc.task
    def place() -> None:
        svc.publish("audit", "began")
        child = multiprocessing.get_context("fork").Process(target=publish_in_child)
        child.start()
        child.join(SECONDS_MAX / 2)
        child.kill()
        child.join()
        exit_codes.append(child.exitcode)

    await asyncio.to_thread(svc.start)
    try:
        await asyncio.to_thread(place.enqueue)
        await eventually(lambda: exit_codes)
    finally:
        await asyncio.to_thread(svc.stop)
    assert exit_codes == [0]


async def test_refusal_in_the_body_of_a_delivery_or_a_job_uses_no_attempt(kv: Client) -> None:
    orders, _ = await full_topic(kv)
    carts = Topic(kv, "carts")
    queue = Queue(kv, "carts", max_tries=1)
    await carts.publish("first")
    await queue.put("first")
    async with carts.consume("shop", max_tries=1) as member, queue.consumer() as jobs:
        for source in (member, jobs, member, jobs):
            with pytest.raises(TopicFullError):
                async with await anext(source):
                    await orders.publish("refused")


@pytest.mark.parametrize("style", ["task", "plain task", "subscriber", "cron"])
async def test_handler_whose_output_exceeds_a_topic_waits_where_it_is(kv: Client, new_service, style: str) -> None:
    topic = Topic(kv, "orders")
    await create_group(topic)
    svc = new_service("shop", concurrency=1)
    loop = asyncio.get_running_loop()
    starts = []
    ran = asyncio.Event()

    async def fan_out() -> None:
        starts.append(style)
        for number in range(2 * CAPACITY if len(starts) == 1 else 0):
            await svc.publish("orders", payload(number))

    def plain() -> None:
        asyncio.run_coroutine_threadsafe(fan_out(), loop).result()

    async def on_import(text: str) -> None:
        await fan_out()

    @svc.task
    async def other() -> None:
        ran.set()

    task = svc.task(name="import", max_tries=1)(
        plain if style == "plain task" else fan_out if style == "task" else on_import
    )
    svc.subscribe("imports", max_tries=1)(on_import)
    if style == "cron":
        svc.cron(1, name="nightly")(fan_out)
    async with svc:
        if style != "cron":
            await (svc.publish("imports", "file") if style == "subscriber" else task.enqueue())
        await eventually(lambda: kv.get(TopicKeys("orders").full))
        await other.enqueue()
        await eventually(ran.is_set)
        async with topic.consume("billing") as member:
            assert sorted(await take(member, 2 * CAPACITY)) == list(range(2 * CAPACITY))
    assert style == "cron" or starts == [style]


@pytest.mark.parametrize("is_blocking", [False, True], ids=["asyncio", "blocking"])
async def test_waiting_handler_releases_a_lock_that_the_topics_consumer_needs(
    kv: Client, new_service, caplog, monkeypatch, is_blocking: bool
) -> None:
    monkeypatch.setattr(limit, "REVIEW_SECONDS", 0.01)
    topic, waiting = await full_topic(kv)
    # Another group is stopped, but is not behind, so it does not explain the stall.
    async with topic.consume("export") as other:
        await take(other, waiting)
    svc = new_service("bank", sync.Service if is_blocking else Service)
    calls = []

    async def settle() -> None:
        async with svc.lock("locks/ada", timeout=None):
            calls.append("began")
            await svc.publish("audit", "settling")
            await svc.publish("orders", payload(0))
        calls.append("published")

    def settle_blocking() -> None:
        with svc.lock("locks/ada", timeout=None):
            calls.append("began")
            svc.publish("audit", "settling")
            svc.publish("orders", payload(0))
        calls.append("published")

    task = svc.task(name="settle", max_tries=1)(settle_blocking if is_blocking else settle)
    async with AsyncExitStack() as stack:
        if is_blocking:
            await asyncio.to_thread(svc.start)
            stack.push_async_callback(asyncio.to_thread, svc.stop)
            await asyncio.to_thread(task.enqueue)
        else:
            await stack.enter_async_context(svc)
            await task.enqueue()
        await eventually(lambda: WAITS in caplog.text)
        async with topic.consume("billing") as member:
            first = await member.next()
            async with Lock(kv, "locks/ada", ttl=600, timeout=30):
                await first.ack()
                await take(member, waiting - 1)
        await eventually(lambda: "published" in calls)
    assert (calls[:2], calls[-1]) == (["began", "began"], "published")


@pytest.mark.parametrize("case", ["consumer is down", "lock was released", "lock is the worker's", "short stall"])
async def test_waiting_handler_stays_unless_its_own_lock_may_have_stalled_the_consumer(
    kv: Client, monkeypatch, case: str
) -> None:
    monkeypatch.setattr(limit, "REVIEW_SECONDS", NEVER if case == "short stall" else 0)
    topic, waiting = await full_topic(kv)
    queue = Queue(kv, "settlements", max_tries=1)
    lock = Lock(kv, "locks/ada", ttl=600)
    calls = []
    polls = []
    wait = backpressure.Refusal.wait

    async def counting_polls(refusal: backpressure.Refusal, may_wait: Callable[[], bool]) -> bool:
        return await wait(refusal, lambda: polls.append(None) or may_wait())

    async def settle(job) -> None:
        async with AsyncExitStack() as locks:
            if case != "lock is the worker's":
                await locks.enter_async_context(lock)
            if case == "lock was released":
                await locks.aclose()
            calls.append("began")
            await Topic(kv, "audit").publish("settling")
            await topic.publish(payload(0))
        calls.append("published")

    async with AsyncExitStack() as stack:
        if case == "lock is the worker's":
            await stack.enter_async_context(lock)
        if case != "consumer is down":
            member = await stack.enter_async_context(topic.consume("billing"))
            held = await member.next()
        monkeypatch.setattr(backpressure.Refusal, "wait", counting_polls)
        await queue.put("ada")
        worker = asyncio.create_task(queue.run(settle))
        stack.push_async_callback(asyncio.wait, [worker])
        stack.callback(worker.cancel)
        await eventually(lambda: len(polls) > 5)
        if case == "consumer is down":
            # Give the consumer time for its first message.
            monkeypatch.setattr(limit, "REVIEW_SECONDS", NEVER)
            await make_room(topic, waiting)
        else:
            await held.ack()
            await take(member, waiting - 1)
        await eventually(lambda: "published" in calls)
    assert calls == ["began", "published"]


async def test_wait_for_room_does_not_count_towards_the_timeout(kv: Client, monkeypatch) -> None:
    topic, waiting = await full_topic(kv)
    timers = []
    monkeypatch.setattr(Attempt, "_start_timeout", lambda attempt, seconds: timers.append(attempt))
    queue = Queue(kv, "carts", max_tries=1)
    await queue.put("first")
    done = asyncio.Event()

    async def place(job: object) -> None:
        await Topic(kv, "audit").publish("placing")
        await topic.publish("placed")
        done.set()

    monkeypatch.setattr(Attempt, "_after", lambda attempt, seconds, callback: timers.append(seconds))
    worker = asyncio.create_task(queue.run(place, timeout=600))
    await eventually(lambda: timers and timers[0]._pauses)
    timers[0]._end_timeout()
    await make_room(topic, waiting)
    await eventually(done.is_set)
    assert timers[1] > 0
    queue.stop()
    await worker


async def test_handler_that_cannot_wait_and_has_filled_the_topic_uses_its_attempts(kv: Client, new_service) -> None:
    await create_group(Topic(kv, "orders"))
    svc = new_service("shop")

    @svc.task(name="import", max_tries=1)
    async def import_file() -> None:
        while True:
            await svc.publish("orders", payload(0), timeout=60)

    async with svc:
        await import_file.enqueue()
        await eventually(Queue(kv, "import").dead_letters)


async def test_ring_of_full_topics_drains(kv: Client, new_service) -> None:
    finished = []
    names = ["orders", "payments", "parcels"]
    services = [new_service(name) for name in names]

    def answer(svc: Service, target: str) -> Callable:
        async def handle(text: str) -> None:
            if text == "answer":
                finished.append(text)
            else:
                await svc.publish(target, "answer")

        return handle

    accepted = 0
    for svc, name, target in zip(services, names, [*names[1:], names[0]], strict=True):
        svc.subscribe(name)(answer(svc, target))
        await create_group(Topic(kv, name), name)
        accepted += await fill(Topic(kv, name))
    async with services[0], services[1], services[2]:
        await eventually(lambda: len(finished) == accepted)


async def test_handler_gets_the_error_when_it_has_waited_for_its_own_timeout(kv: Client, caplog, monkeypatch) -> None:
    topic, _ = await full_topic(kv)
    monkeypatch.setattr(Attempt, "_start_timeout", lambda attempt, seconds: None)
    queue = Queue(kv, "carts")
    await queue.put("first")
    refused = asyncio.Event()

    async def place(job: object) -> None:
        await Topic(kv, "audit").publish("placing")
        with pytest.raises(TopicFullError):
            await topic.publish("best effort")
        refused.set()

    worker = asyncio.create_task(queue.run(place, timeout=0.05))
    await eventually(refused.is_set)
    queue.stop()
    await worker
