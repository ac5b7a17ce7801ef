"""Spans, metrics and log fields of the recipes."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

import pytest
from opentelemetry import baggage, context, metrics, propagate, trace
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import Meter, MeterProvider
from opentelemetry.sdk.trace import ReadableSpan, Span, Tracer, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from prometheus_client import start_http_server
from prometheus_client.parser import text_string_to_metric_families
from pydantic import BaseModel

import recipes
from recipes import AcquireTimeoutError, Client, Job, Lock, Queue, SessionLostError, Topic, Work, sync
from recipes._core.problems import ProblemReporter
from recipes._core.telemetry import additions
from recipes._runtime import instruments
from recipes.testing import EmbeddedNode, FaultProxy, expire_session
from recipes.testing.plugin import kv_env, kv_service
from tests.recipes.conftest import Connect
from tests.support.prometheus_exporter import needs_correct_exporter
from tests.support.telemetry import reset_providers
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["kv_env", "kv_service"]


def span(name: str):
    return trace.get_tracer("app").start_as_current_span(name)


def current() -> int:
    return trace.get_current_span().get_span_context().span_id


class Spans(InMemorySpanExporter):
    def named(self, name: str) -> list[ReadableSpan]:
        return [one for one in self.get_finished_spans() if one.name == name]

    def one(self, name: str) -> ReadableSpan:
        (found,) = self.named(name)
        return found


@pytest.fixture(autouse=True)
def _own_providers(monkeypatch: pytest.MonkeyPatch) -> None:
    reset_providers(monkeypatch)


@pytest.fixture
def spans(caplog: pytest.LogCaptureFixture) -> Iterator[Spans]:
    exporter, provider = Spans(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    yield exporter
    assert not [one.getMessage() for one in caplog.get_records("call") if one.name.startswith("opentelemetry")]


Scrape = Callable[[], dict[str, list[tuple[dict[str, str], float]]]]


@pytest.fixture
def scrape() -> Iterator[Scrape]:
    """Configures metrics, and returns a function that scrapes them over HTTP: the samples by name."""
    provider = MeterProvider([PrometheusMetricReader()], shutdown_on_exit=False)
    metrics.set_meter_provider(provider)
    server, thread = start_http_server(0, "127.0.0.1")

    def read() -> dict[str, list[tuple[dict[str, str], float]]]:
        with urllib.request.urlopen(f"http://127.0.0.1:{server.server_port}/metrics") as response:
            families = text_string_to_metric_families(response.read().decode())
        samples: dict[str, list[tuple[dict[str, str], float]]] = {}
        for sample in (sample for family in families for sample in family.samples):
            samples.setdefault(sample.name, []).append((sample.labels, sample.value))
        return samples

    yield read
    server.shutdown()
    server.server_close()
    thread.join()
    provider.shutdown()


def is_child(child: ReadableSpan, parent: ReadableSpan) -> bool:
    return (child.context.trace_id, child.parent.span_id) == (parent.context.trace_id, parent.context.span_id)


async def run_until(recipe, handler, condition: Callable[[], object], **options: object) -> None:
    running = asyncio.create_task(recipe.run(handler, **options))
    await eventually(lambda: condition() or running.done())
    recipe.stop()
    await running


def fail_once(seen: list[int]) -> Callable[[object], None]:
    def handler(_: object) -> None:
        seen.append(current())
        if len(seen) == 1:
            raise ValueError("the first attempt fails")

    return handler


def producer_and_consumer(library, kv, kind: str):
    if kind == "topic":
        topic = library.Topic(kv, "orders")
        return topic.publish, topic.consume("billing", shards=1, retry_delay=0)
    if kind == "pool":
        pool = library.Work(kv, "orders", retry_delay=0)
        return pool.submit, pool
    queue = library.Queue(kv, "orders", retry_delay=0)
    return queue.put, queue


def check_retried_trace(spans: Spans, seen: list[int], kind: str) -> None:
    send, (first, second) = spans.one("send orders"), spans.named("process orders")
    assert (send.kind, first.kind) == (SpanKind.PRODUCER, SpanKind.CONSUMER)
    assert is_child(send, spans.one("request"))
    assert is_child(first, send)
    assert is_child(second, send)
    assert seen == [first.context.span_id, second.context.span_id]
    assert (first.status.status_code, first.attributes["error.type"]) == (StatusCode.ERROR, "ValueError")
    assert [event.name for event in first.events] == ["exception"]
    assert second.status.status_code is StatusCode.UNSET
    assert second.attributes == {
        "messaging.system": "kvserver",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "orders",
        "messaging.message.id": send.attributes["messaging.message.id"],
        "recipes.attempt": 2,
    } | ({"messaging.consumer.group.name": "billing"} if kind == "topic" else {})


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", ["queue", "pool", "topic"])
async def test_every_job_or_message_handler_attempt_continues_the_producers_trace(
    kv: Client, spans: Spans, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[int] = []
    logged_in: list[int] = []
    caplog.handler.addFilter(lambda record: record.levelno < logging.ERROR or not logged_in.append(current()))
    send, consumer = producer_and_consumer(recipes, kv, kind)
    with span("request"):
        await send("order")
    try:
        with span("worker"):
            await run_until(consumer, fail_once(seen), lambda: len(spans.named("process orders")) == 2)
    finally:
        caplog.handler.filters.clear()
    check_retried_trace(spans, seen, kind)
    # Keep-alives, claims and partitions create no spans.
    assert len(spans.get_finished_spans()) == 5
    (record,) = [record for record in caplog.records if record.exc_info]
    item_id = spans.one("send orders").attributes["messaging.message.id"]
    fields = {"topic": "orders", "group": "billing", "message_id": item_id}
    assert vars(record).items() >= (fields if kind == "topic" else {"queue": "orders", "job_id": item_id}).items()
    assert (record.attempt, logged_in) == (1, seen[:1])


@pytest.mark.parametrize("kind", ["queue", "pool", "topic"])
def test_blocking_handlers_run_inside_their_tracing_span(
    node: EmbeddedNode, namespace: str, spans: Spans, kind: str
) -> None:
    seen: list[int] = []

    def handler(item: object) -> None:
        fail_once(seen)(item)
        consumer.stop()

    with sync.Client(node.endpoint, namespace=namespace, timeout=30) as kv:
        send, consumer = producer_and_consumer(sync, kv, kind)
        with span("request"):
            send("order")
        consumer.run(handler)
    check_retried_trace(spans, seen, kind)


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", ["queue", "topic"])
async def test_async_context_manager_of_a_job_or_message_activates_its_tracing_span(
    kv: Client, spans: Spans, kind: str
) -> None:
    seen: list[int] = []
    send, consumer = producer_and_consumer(recipes, kv, kind)
    with span("request"):
        await send("order")
    with span("worker") as worker:
        async with consumer if kind == "topic" else consumer.consumer() as items:
            for outcome in pytest.raises(ValueError), nullcontext():
                with outcome:
                    async with await anext(items) as item:
                        fail_once(seen)(item)
                assert trace.get_current_span() is worker
    check_retried_trace(spans, seen, kind)
    assert [link.context for link in spans.named("process orders")[0].links] == [worker.get_span_context()]


@pytest.mark.parametrize("kind", ["queue", "topic"])
def test_blocking_context_manager_of_a_job_or_message_activates_its_tracing_span(
    node: EmbeddedNode, namespace: str, spans: Spans, kind: str
) -> None:
    seen: list[int] = []
    with sync.Client(node.endpoint, namespace=namespace, timeout=30) as kv:
        send, consumer = producer_and_consumer(sync, kv, kind)
        with span("request"):
            send("order")
        with span("worker") as worker, consumer if kind == "topic" else consumer.consumer() as items:
            for outcome in pytest.raises(ValueError), nullcontext():
                with outcome, next(items) as item:
                    fail_once(seen)(item)
                assert trace.get_current_span() is worker
    check_retried_trace(spans, seen, kind)


@pytest.mark.asyncio
@pytest.mark.parametrize("library", [recipes, sync])
async def test_non_async_task_and_subscriber_handlers_continue_the_callers_trace(
    node: EmbeddedNode, namespace: str, spans: Spans, library
) -> None:
    svc = library.Service("shop", endpoints=node.endpoint, namespace=namespace)
    wait_for = svc.from_thread if library is recipes else lambda result: result

    @svc.task(timeout=60)
    @svc.locked("orders/{order_id}")
    def pay(order_id: int) -> None:
        wait_for(svc.publish("paid", str(order_id)))

    @svc.subscribe("paid")
    def ship(order_id: str) -> None:
        with span("query"):
            pass

    def request() -> None:
        with span("request"):
            wait_for(pay.enqueue(7))

    await (svc.start() if library is recipes else asyncio.to_thread(svc.start))
    try:
        await asyncio.to_thread(request)
        await eventually(lambda: spans.named("query"))
    finally:
        await (svc.stop() if library is recipes else asyncio.to_thread(svc.stop))
    chain = ["request", "send shop.pay", "process shop.pay", "send paid", "process paid", "query"]
    assert all(is_child(child, parent) for parent, child in pairwise(map(spans.one, chain)))
    assert is_child(spans.one("acquire lock"), spans.one("process shop.pay"))


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", ["queue", "topic"])
async def test_trace_continues_from_a_transactional_enqueue_to_its_handler_and_dead_letter_hook(
    connect: Connect, spans: Spans, kind: str
) -> None:
    # Use a separate client, because the receipt's lease outlives the test and would fail the leak check of `kv`.
    kv = await connect()
    queue, topic = Queue(kv, "orders", max_tries=1), Topic(kv, "orders")
    with span("request"):
        await kv.txn(then=[await (queue.prepare_put if kind == "queue" else topic.prepare_publish)("order")])
    consumer = queue if kind == "queue" else topic.consume("billing", shards=1, max_tries=1)
    hooked: list[int] = []
    await run_until(consumer, fail_once([]), lambda: hooked, on_dead_letter=lambda _: hooked.append(current()))
    send, hook = spans.one("send orders"), spans.one("on_dead_letter")
    assert is_child(send, spans.one("request"))
    assert is_child(spans.one("process orders"), send)
    assert is_child(hook, send)
    assert hooked == [hook.context.span_id]
    assert send.attributes["messaging.message.id"] == spans.one("process orders").attributes["messaging.message.id"]


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


@pytest.mark.asyncio
async def test_every_kind_of_job_failure_sets_the_span_status_to_error(kv: Client, spans: Spans) -> None:
    async def handler(job: Job) -> None:
        if job.text == "reject":
            # The worker has already entered the job, so this is a nested block.
            async with job:
                await job.reject("invalid")
        elif job.text == "nack":
            await job.nack("later")
        elif job.text == "UnprintableError":
            raise UnprintableError
        else:
            if job.text == "SessionLostError":
                await expire_session(job.session)
            await asyncio.Event().wait()

    failures = ["reject", "nack", "UnprintableError", "SessionLostError"]
    queue = Queue(kv, "orders", max_tries=1)
    await queue.put_many(failures)
    await run_until(queue, handler, lambda: len(spans.named("process orders")) == len(failures))
    assert spans.one("send orders").attributes["messaging.batch.message_count"] == len(failures)
    assert sorted(one.attributes["error.type"] for one in spans.named("process orders")) == sorted(failures)
    assert {one.status.status_code for one in spans.named("process orders")} == {StatusCode.ERROR}


@pytest.mark.asyncio
async def test_tracing_keeps_the_callers_headers_and_never_exceeds_their_limit(kv: Client, spans: Spans) -> None:
    queue, own = Queue(kv, "orders"), {"tenant": "a", "traceparent": "forwarded"}

    async def stored(headers: dict[str, str], user: str) -> dict[str, str]:
        token = context.attach(baggage.set_baggage("user", user))
        try:
            await queue.put("order", headers=headers)
        finally:
            context.detach(token)
        return (await queue.pop()).headers

    headers = await stored(own, "ada")
    assert (headers["tenant"], headers["baggage"], own["traceparent"]) == ("a", "user=ada", "forwarded")
    assert f"{spans.one('send orders').context.span_id:016x}" in headers["traceparent"]
    assert (await stored({"large": "x" * 3000}, "y" * 2000)).keys() == {"large", "traceparent"}
    assert (await stored({"large": "x" * 4080}, "ada")).keys() == {"large"}
    with pytest.raises(TypeError, match="expected a dict"):
        await queue.put("order", headers=["tenant"])
    assert spans.named("send orders")[-1].attributes["error.type"] == "TypeError"


@pytest.mark.asyncio
async def test_enqueue_with_headers_copied_from_a_job_replaces_traceparent_and_keeps_the_rest(
    kv: Client, spans: Spans
) -> None:
    orders, invoices = Queue(kv, "orders"), Queue(kv, "invoices")
    await orders.put("order", headers={"tenant": "a"})
    async with orders.consumer() as jobs, await anext(jobs) as job:
        await invoices.put("invoice", headers=job.headers)
    headers = (await invoices.pop()).headers
    assert headers["tenant"] == "a"
    assert f"{spans.one('send invoices').context.span_id:016x}" in headers["traceparent"]


@pytest.mark.asyncio
@pytest.mark.parametrize("spell", [str.lower, str.title])
async def test_callers_traceparent_header_is_kept_and_linked_from_the_send_span(
    kv: Client, spans: Spans, spell: Callable[[str], str]
) -> None:
    stored = {"traceparent": f"00-{7:032x}-{8:016x}-01", "tracestate": "vendor=1", "baggage": "order=7"}
    own = {spell(name): value for name, value in stored.items()}
    queue = Queue(kv, "outbox")
    token = context.attach(baggage.set_baggage("relay", "a"))
    try:
        with span("relay"):
            await queue.put("order", headers=own)
    finally:
        context.detach(token)
    seen: list[dict[str, str]] = []
    await run_until(queue, lambda job: seen.append(job.headers), lambda: spans.named("process outbox"))
    assert seen == [{**own, spell("baggage"): "order=7,relay=a"}]
    assert is_child(spans.one("send outbox"), spans.one("relay"))
    assert [link.context.span_id for link in spans.one("send outbox").links] == [8]
    assert spans.one("process outbox").parent.span_id == 8


@pytest.mark.parametrize("own", [",".join(f"k{number}=1" for number in range(180)), f"k={'v' * 8188}"], ids=len)
def test_trace_baggage_is_not_extended_beyond_what_receivers_accept(own: str) -> None:
    assert additions({"baggage": own}, {"baggage": "user=ada"}, has_context=False) == {"baggage": own}


@pytest.mark.asyncio
@pytest.mark.parametrize("broken", ["inject", "extract", "start_span", "end"])
async def test_failing_propagator_or_tracer_is_logged_once_and_fails_no_job(
    node: EmbeddedNode, namespace: str, spans: Spans, broken: str, monkeypatch: pytest.MonkeyPatch, caplog
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError("broken telemetry")

    monkeypatch.setattr({"start_span": Tracer, "end": Span}.get(broken, propagate), broken, fail)
    monkeypatch.setattr("recipes._core.telemetry._reported", set())
    hooked: list[recipes.QueueItem] = []
    async with Client(node.endpoint, namespace=namespace, timeout=30) as kv, Lock(kv, "lock"):
        queue = Queue(kv, "orders")
        await queue.put("order", headers={"tenant": "a"})
        await run_until(queue, lambda job: job.reject("invalid"), lambda: hooked, on_dead_letter=hooked.append)
    assert [(item.tries, item.error, item.headers["tenant"]) for item in hooked] == [(1, "invalid", "a")]
    assert sum("tracing failed" in message for message in caplog.messages) == 1


@pytest.mark.asyncio
async def test_a_malformed_traceparent_starts_a_new_trace(kv: Client, request: pytest.FixtureRequest) -> None:
    queue = Queue(kv, "orders")
    await queue.put("order", headers={"traceparent": "00-zz"})
    await queue.put("order")
    # Tracing is configured only now, after the queue's first use.
    spans = request.getfixturevalue("spans")
    with span("worker"):
        await run_until(queue, lambda job: None, lambda: len(spans.named("process orders")) == 2)
    assert [one.parent for one in spans.named("process orders")] == [None, None]


@pytest.mark.asyncio
async def test_lock_waits_and_cron_runs_have_spans(kv: Client, spans: Spans, caplog: pytest.LogCaptureFixture) -> None:
    with span("request"):
        async with Lock(kv, "orders/7"), recipes.Election(kv, "leader").lead("me"):
            with pytest.raises(AcquireTimeoutError):
                await Lock(kv, "orders/7").acquire(timeout=0.05)
        async with (
            recipes.Semaphore(kv, "s", 2),
            recipes.RWLock(kv, "rw").read_lock(),
            recipes.MultiLock(kv, ["a", "b"]),
        ):
            pass
    *waits, request = spans.get_finished_spans()
    assert [(one.name, one.attributes["recipes.lock.name"], one.status.is_ok) for one in waits] == [
        ("acquire lock", "orders/7", True),
        ("acquire lock", "orders/7", False),
        ("acquire semaphore", "s", True),
        ("acquire read lock", "rw", True),
        ("acquire locks", "a, b", True),
    ]
    assert all(is_child(one, request) for one in waits)

    seen: list[int] = []
    await run_until(recipes.Cron(kv, "report", 3600, late=7200), fail_once(seen), lambda: seen)
    run = spans.named("cron report")[0]
    assert (run.parent, run.context.span_id, run.attributes["error.type"]) == (None, seen[0], "ValueError")
    (record,) = [record for record in caplog.records if record.exc_info]
    assert (record.cron_job, record.attempt) == ("report", 1)


@dataclass
class Settings:
    size: int = 0


@needs_correct_exporter
@pytest.mark.asyncio
async def test_prometheus_scrape_shows_the_recipe_metrics(
    kv: Client, endpoint: str, namespace: str, scrape: Scrape
) -> None:
    def values(name: str, **labels: str) -> list[float]:
        return [value for found, value in scrape().get(name, []) if found.items() >= labels.items()]

    seen: list[int] = []
    pool = Work(kv, "orders", retry_delay=0)
    await pool.submit("order", worker="host-17")
    await run_until(pool, fail_once(seen), lambda: len(seen) == 2, name="host-17")
    assert values("messaging_process_duration_seconds_count", messaging_destination_name="orders") == [1, 1]
    assert values("messaging_process_duration_seconds_count", error_type="ValueError") == [1]
    assert values("messaging_process_duration_seconds_bucket", le="0.025")
    assert values("recipes_handler_retries_total") == [1]

    for number in range(3):
        async with Lock(kv, f"invoices/{number}"):
            pass
    assert values("recipes_lock_wait_seconds_count", recipes_lock_kind="lock") == [3]
    assert values("recipes_sessions_lost_total") == [0]
    with pytest.raises(SessionLostError):
        async with Lock(kv, "invoices/0") as held:
            await expire_session(held.session)
    assert values("recipes_sessions_lost_total") == [1]
    assert not [word for word in ("invoices", "host-17") if word in str(scrape())]

    reporter = ProblemReporter(kv, logging.getLogger("recipes.example"), "example", "an example")
    reporter.report("it is broken", "repair it")
    assert values("recipes_problems", recipes_problem_kind="example") == [1]
    reporter.clear()
    assert values("recipes_problems", recipes_problem_kind="example") == [0]

    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=30) as behind:
        async with (
            recipes.HotConfig(behind, "settings", model=Settings, default=Settings()),
            recipes.Registry(behind).discover("payments"),
        ):
            views = [{"recipes_view_name": "settings"}, {"recipes_view_name": "payments"}]
            assert [values("recipes_view_staleness_seconds", **view) for view in views] == [[0], [0]]
            # The cut may come before the views' watches have started.
            proxy.cut()
            await eventually(lambda: all(values("recipes_view_staleness_seconds", **view) > [0] for view in views))
            proxy.restore()
        assert not values("recipes_view_staleness_seconds", **views[0])


@pytest.mark.asyncio
async def test_histograms_are_recorded_on_an_opentelemetry_sdk_without_bucket_boundary_hints(
    node: EmbeddedNode, scrape: Scrape, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = Meter.create_histogram
    monkeypatch.setattr(Meter, "create_histogram", lambda self, name, unit, text: create(self, name, unit, text))
    async with Client(node.endpoint, timeout=30) as kv, Lock(kv, "old"):
        assert "recipes_lock_wait_seconds_count" in scrape()


@pytest.mark.asyncio
async def test_opentelemetry_api_without_a_provider_adds_no_header_or_key(kv: Client) -> None:
    remote = trace.SpanContext(1, 1, is_remote=True)
    with trace.use_span(trace.NonRecordingSpan(remote)):
        await Queue(kv, "orders").put("order")
        assert len(await kv.range("", prefix=True)) == 1
        await Topic(kv, "orders").publish("order")
    assert "traceparent" not in str([(item.key, item.value) for item in await kv.range("", prefix=True)])


@pytest.mark.processes
def test_using_locks_and_queues_does_not_import_opentelemetry(node: EmbeddedNode) -> None:
    program = """
import sys
from recipes.sync import Client, Lock, Queue
with Client(sys.argv[1], namespace="unimported/", timeout=30) as kv, Lock(kv, "lock"):
    queue = Queue(kv, "queue")
    queue.put("item")
    queue.run(lambda job: queue.stop())
assert "opentelemetry" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program, node.endpoint], check=True, timeout=120)


@pytest.mark.asyncio
async def test_batch_is_one_span_that_links_to_each_message(spans, scrape, kv_service) -> None:
    svc = recipes.Service("analytics")

    @svc.subscribe("clicks", batch=10)
    async def store(clicks: list[int]) -> None:
        assert current()

    harness = kv_service(svc)
    async with svc:
        await svc.client.txn(then=[await svc.prepare_publish("clicks", text, key="ada") for text in "123"])
        await harness.arun_until_idle()
    process = spans.one("process clicks")
    assert (process.parent, process.attributes["messaging.batch.message_count"]) == (None, 3)
    assert [link.context.span_id for link in process.links] == [
        one.context.span_id for one in spans.named("send clicks")
    ]
    assert [value for _, value in scrape()["recipes_batch_size_sum"]] == [3]


class Placed(BaseModel):
    kind: Literal["placed"]


@pytest.mark.asyncio
async def test_message_of_an_undeclared_kind_is_counted(scrape, kv_service) -> None:
    svc = recipes.Service("billing")

    @svc.subscribe("orders", match="kind")
    async def placed(event: Placed) -> None:
        pass

    harness = kv_service(svc)
    async with svc:
        for kind in ("placed", "audited", "shipped"):
            await svc.publish("orders", {"kind": kind})
        await harness.arun_until_idle()
    [(labels, count)] = scrape()["recipes_messages_ignored_total"]
    assert (labels["messaging_consumer_group_name"], count) == ("billing", 2)


@pytest.mark.asyncio
async def test_prefix_subscription_has_one_metric_label_but_full_topics_in_spans(spans, scrape, kv_service) -> None:
    svc = recipes.Service("chat")

    @svc.subscribe("room.", prefix=True, broadcast=True)
    async def relay(text: str) -> None:
        pass

    @svc.subscribe("news", broadcast=True)
    async def announce(text: str) -> None:
        pass

    harness = kv_service(svc)
    async with svc:
        for topic in ("room.1", "room.2", "news"):
            await svc.publish(topic, "hello")
        await harness.arun_until_idle()
    samples = scrape()["messaging_process_duration_seconds_count"]
    assert {labels["messaging_destination_name"]: count for labels, count in samples} == {"room.*": 2, "news": 1}
    assert spans.one("process room.2").attributes["messaging.destination.name"] == "room.2"


def test_missing_provider_is_looked_up_once_and_a_later_one_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    reset_providers(monkeypatch)
    assert not instruments.has_provider()
    with monkeypatch.context() as patch:
        patch.setattr(trace, "get_tracer_provider", pytest.fail)
        patch.setattr(metrics, "get_meter_provider", pytest.fail)
        assert not instruments.has_provider()
    metrics.set_meter_provider(MeterProvider(shutdown_on_exit=False))
    assert (instruments.tracer(), bool(instruments.instruments())) == (None, True)
    trace.set_tracer_provider(TracerProvider(shutdown_on_exit=False))
    assert instruments.tracer() is not None
