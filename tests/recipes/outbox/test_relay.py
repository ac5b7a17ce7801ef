"""The relay: its election, its handover, the rows that it cannot store, and what operators see."""

from __future__ import annotations

import shutil
from functools import partial

import pytest
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from sqlalchemy import MetaData, create_engine, event, text
from sqlalchemy.exc import OperationalError

from recipes import TopicFullError
from recipes.client.client import Client as AsyncClient
from recipes.errors import OutcomeUnknownError
from recipes.integrations._outbox import relay, transfer
from recipes.integrations._outbox.transfer import SupersededError
from recipes.integrations.sqlalchemy import Outbox
from recipes.sync import Delivery, Election, Topic
from recipes.sync.bridge import run
from recipes.testing.plugin import kv_env, kv_service  # noqa: F401
from tests.recipes.ctl.inventory.commands import kvctl
from tests.recipes.ctl.inventory.guarded_cluster import cluster  # noqa: F401
from tests.recipes.pubsub.small_topics import CAPACITY, payload, shrink_topics
from tests.support.etcd import OLD, newest
from tests.support.processes import NodeProcess
from tests.support.telemetry import reset_providers
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def drop_as_advised(shop, problem) -> None:
    with shop.engine.begin() as connection:
        connection.execute(text(problem.remedy.partition("drop the row: ")[2]))


def test_messages_and_jobs_of_many_destinations_share_a_batch(open_shop, sqlite_url, endpoint):
    shop = open_shop(sqlite_url, endpoints=endpoint)
    shop.svc.topic("room-", prefix=True, keep_seconds=3600)
    task = shop.svc.task(name="mail")(lambda: None)
    with shop.begin() as session:
        for number in range(98):
            shop.outbox.publish(session, f"room-{number % 70}", str(number), key=number)
        shop.outbox.enqueue(session, task)
        shop.outbox.enqueue(session, task)
    assert run(shop.transfer().step()) == 100
    first, second = (Topic(shop.svc.client, f"room-{number}").messages() for number in (0, 69))
    assert [message.text for message in first] == ["0", "70"]
    assert {message.offset for message in first + second} == {first[0].offset}
    assert shop.svc.client.range("topics/room-0/", prefix=True).first.lease_id
    assert (task.stats().queued, shop.rows()) == (2, 0)


def test_batch_is_bounded_in_bytes(open_shop, sqlite_url):
    shop = open_shop(sqlite_url)
    shop.publish(*["x" * (transfer.BATCH_BYTES_MAX // 3)] * 3, "x" * transfer.BATCH_BYTES_MAX)
    step = shop.transfer().step
    assert [run(step()) for _ in range(4)] == [2, 1, 1, 0]


def test_declared_limits_of_a_topic_are_enforced(open_shop, sqlite_url):
    shop = open_shop(sqlite_url)
    shop.svc.topic("events", keep_messages=100)
    shop.publish(*map(str, range(500)))
    shop.svc.start()
    assert 100 <= len(shop.drained()) <= 200


def test_next_relay_does_not_repeat_a_batch_that_was_stored_but_not_retired(open_shop, sqlite_url, monkeypatch):
    shop = open_shop(sqlite_url)
    shop.publish("1", "2")
    with monkeypatch.context() as patch:
        patch.setattr(shop.outbox._writer._tables, "replace", lambda changes: 1 / 0)
        with pytest.raises(Exception, match="ZeroDivisionError"):
            run(shop.transfer().step())
    assert (shop.stored(), shop.rows()) == (["1", "2"], 2)
    # Delete the messages, so that the relay cannot tell from the topic that the rows were already published.
    Topic(shop.svc.client, "events").trim(keep=0)
    shop.publish("3")
    shop.svc.start()
    assert shop.drained() == ["3"]


@pytest.mark.parametrize("was_applied", [True, False])
def test_batch_with_a_lost_response_is_stored_once(open_shop, sqlite_url, monkeypatch, was_applied):
    shop = open_shop(sqlite_url)
    task = shop.svc.task(name="mail")(lambda: None)
    with shop.begin() as session:
        job_id = shop.outbox.enqueue(session, task)
    send = AsyncClient.txn
    delayed = []

    async def lose_response(*args, **reads):
        if reads:
            return await send(*args, **reads)
        delayed.append(partial(send, *args))
        if was_applied:
            await send(*args)
        raise OutcomeUnknownError(14, "the connection was lost")

    moving = shop.transfer()
    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "txn", lose_response)
        with pytest.raises(OutcomeUnknownError):
            run(moving.step())
    # Remove the job if it was enqueued, as if a worker had finished it.
    assert bool(task.cancel(job_id)) == was_applied
    run(moving.step())
    assert bool(task.cancel(job_id)) != was_applied
    assert not run(delayed[0]())
    assert (task.stats().queued, shop.rows()) == (0, 0)


def test_deposed_relay_stores_and_deletes_nothing(open_shop, sqlite_url):
    shop = open_shop(sqlite_url)
    with Election(shop.svc.client, shop.keys().election).lead() as leadership:
        deposed = shop.transfer(leadership.guard())
    shop.publish("1")
    with pytest.raises(SupersededError):
        run(deposed.step())
    assert (shop.stored(), shop.rows()) == ([], 1)


def test_late_delete_spares_a_new_row_with_the_same_sequence_number(open_shop, sqlite_url):
    shop = open_shop(sqlite_url)
    shop.publish("new")
    shop.outbox._writer._tables.delete([(1, "the id of an earlier row")])
    assert shop.rows() == 1


def test_services_that_share_a_table_elect_one_relay_and_hand_over(open_shop, sqlite_url):
    first, second = open_shop(sqlite_url), open_shop(f"{sqlite_url}&cached_statements=10", name="other")
    first.start_relay()
    second.svc.start()
    until(lambda: len(first.svc.client.range(first.keys().election, prefix=True)) == 2)
    assert not second.relay.is_leading
    first.svc.stop()
    first.publish("1")
    assert second.drained() == ["1"]


def test_relay_is_elected_again_after_its_database_was_flushed(open_shop, sqlite_url):
    shop = open_shop(sqlite_url)
    shop.start_relay()
    before = shop.keys()
    with shop.engine.begin() as connection:
        connection.execute(text("DELETE FROM recipes_outbox_id"))
    shop.publish("1")
    assert shop.drained() == ["1"]
    assert shop.svc.client.get(before.stored) is None
    assert shop.svc.client.get(shop.keys().stored) is not None


def test_each_database_has_its_own_relay_even_if_it_is_a_copy(open_shop, sqlite_url, tmp_path):
    shop = open_shop(sqlite_url)
    shop.keys()
    engine = create_engine(f"sqlite:///{shutil.copy(tmp_path / 'shop.db', tmp_path / 'copy.db')}")
    outbox = Outbox(shop.svc, engine, metadata=shop.metadata)
    with pytest.raises(ValueError, match="one Outbox for each table"):
        Outbox(shop.svc, engine, metadata=MetaData())
    with engine.begin() as connection:
        outbox.publish(connection, "events", "from the copy")
    shop.publish("from the original")
    with shop.svc:
        until(lambda: len(shop.stored()) == 2)
    engine.dispose()


@pytest.mark.usefixtures("no_polls")
@pytest.mark.parametrize("is_other_process", [False, True])
def test_commit_wakes_a_relay_that_no_longer_polls(open_shop, sqlite_url, monkeypatch, is_other_process):
    shop = open_shop(sqlite_url)
    writer = open_shop(sqlite_url) if is_other_process else shop
    monkeypatch.setattr(relay, "POLL_SECONDS_MIN", 3600)
    shop.start_relay()
    for count in (1, 2, 3):
        with writer.engine.connect() as connection:
            writer.outbox.publish(connection, "events", "x")
            # Commit through the driver first. Polling is off, so a wake-up that came before the commit would be lost.
            connection.connection.commit()
            connection.commit()
        assert len(shop.drained()) == count


@pytest.mark.usefixtures("frequent_checks")
@pytest.mark.processes
def test_rejected_row_holds_back_only_its_key_until_it_is_dropped(open_shop, url):
    with NodeProcess(args=["--max-request-bytes=100000", "--max-txn-ops=16"]) as server:
        shop = open_shop(url, endpoints=server.endpoint)
        shop.publish("a1", "x" * 200_000, *["a2"] * 150, key="a")
        shop.publish(*["b"] * 30, key="A")
        shop.svc.start()
        problem = shop.problem("outbox_row_stuck")
        until(lambda: shop.rows() == 151)
        assert shop.stored() == ["a1", *["b"] * 30]
        assert problem.cause.startswith("row 2 for topic 'events' cannot be stored")
        assert "--max-request-bytes" in problem.remedy
        drop_as_advised(shop, problem)
        assert shop.drained()[31:] == ["a2"] * 150
        shop.wait_until_healthy()
        shop.svc.stop()


@pytest.mark.usefixtures("frequent_checks")
def test_damaged_row_is_a_problem_without_its_content(open_shop, sqlite_url):
    shop = open_shop(sqlite_url)
    shop.publish("1", "2")
    with shop.engine.begin() as connection:
        connection.execute(shop.table.update().where(shop.table.c.seq == 1).values(envelope='{"secret": 1}'))
    shop.svc.start()
    problem = shop.problem("outbox_row_stuck")
    assert "secret" not in str(problem)
    drop_as_advised(shop, problem)
    assert shop.drained() == ["2"]


@pytest.mark.usefixtures("frequent_checks")
def test_jobs_for_a_full_queue_wait_in_the_table(open_shop, sqlite_url):
    shop = open_shop(sqlite_url, pools=["default"])
    task = shop.svc.task(name="mail", max_items=2, pool="elsewhere")(lambda: None)
    with shop.begin() as session:
        ids = [shop.outbox.enqueue(session, task) for _ in range(3)]
    shop.publish("unaffected")
    shop.svc.start()
    assert "max_items" in shop.problem("outbox_row_stuck").cause
    assert (task.stats().queued, shop.stored()) == (2, ["unaffected"])
    task.cancel(ids[0])
    shop.drained()
    assert [job.id for job in task.jobs()] == ids[1:]


@pytest.mark.usefixtures("frequent_checks")
def test_messages_for_a_full_topic_wait_in_the_table(open_shop, sqlite_url, monkeypatch):
    shrink_topics(monkeypatch)
    shop = open_shop(sqlite_url)
    carts = Topic(shop.svc.client, "carts")
    with carts.consume("forgotten"):
        pass
    with pytest.raises(TopicFullError):
        for number in range(2 * CAPACITY):
            shop.svc.publish("carts", payload(number))
    with shop.begin() as session:
        shop.outbox.publish(session, "carts", "waiting")
    shop.publish("unaffected")
    shop.svc.start()
    assert "group 'forgotten'" in shop.problem("outbox_row_stuck").cause
    assert (len(carts.messages()), shop.stored()) == (number, ["unaffected"])
    shop.svc.client.delete("topics.groups/carts/forgotten/", prefix=True)
    shop.drained()
    assert carts.messages()[-1].text == "waiting"


@pytest.mark.usefixtures("frequent_checks")
def test_row_is_relayed_only_into_the_namespace_of_its_writer(open_shop, sqlite_url, namespace):
    production, staging = open_shop(sqlite_url), open_shop(sqlite_url, namespace=f"staging-{namespace}")
    production.publish("1")
    staging.svc.start()
    assert repr(namespace) in staging.problem("outbox_row_stuck").cause
    production.svc.start()
    assert (production.drained(), staging.stored()) == (["1"], [])
    staging.wait_until_healthy()


@pytest.mark.usefixtures("frequent_checks")
@pytest.mark.processes
def test_granted_role_relays_and_a_denied_topic_waits_for_its_grant(
    open_shop,
    sqlite_url,
    cluster,  # noqa: F811
    monkeypatch,
    request,
):
    if request.node.callspec.id == "etcd" and newest() is OLD:
        pytest.skip("etcd 3.5.1 does not check the permissions of nested txns")
    monkeypatch.setenv("KVCTL_USER", "shop:pw")
    shop = open_shop(sqlite_url, endpoints=cluster.endpoint, namespace="")
    shop.svc.topic("events")
    monkeypatch.setattr("recipes.ctl.sidecar.inspected_service.load_service", lambda *_, **__: shop.svc)

    def grant(flags: str) -> None:
        with monkeypatch.context() as patch:
            patch.delenv("KVCTL_USER")
            cluster.run(f"role grant-service shop shop:svc {flags}")
            if not flags:
                cluster.add_user("shop")

    grant("")
    shop.publish("denied 1", "denied 2", topic="audit")
    shop.publish("allowed")
    shop.svc.start()
    problem = shop.problem("outbox_row_stuck")
    assert shop.stored() == ["allowed"]
    grant(problem.remedy.partition("MODULE:NAME ")[2].partition("`")[0])
    assert shop.drained("audit") == ["denied 1", "denied 2"]
    shop.wait_until_healthy()


@pytest.mark.usefixtures("frequent_checks")
def test_process_that_loses_its_database_hands_the_relay_over(open_shop, sqlite_url):
    first, second = open_shop(sqlite_url), open_shop(sqlite_url)
    first.start_relay()
    second.svc.start()

    def fail(*_) -> None:
        raise OperationalError("SELECT secret", {}, ConnectionError("the server is gone"))

    event.listen(first.engine, "before_cursor_execute", fail)
    second.publish("1")
    until(lambda: second.relay.is_leading)
    assert second.drained() == ["1"]
    assert first.problem("outbox_relay_failing").cause.endswith("the server is gone")
    event.remove(first.engine, "before_cursor_execute", fail)
    first.wait_until_healthy()


@pytest.mark.usefixtures("frequent_checks")
@pytest.mark.processes
@pytest.mark.parametrize("is_started", [True, False])
def test_backlog_without_a_relay_is_a_problem_and_a_metric(
    open_shop, sqlite_url, node, namespace, monkeypatch, is_started
):
    reset_providers(monkeypatch)
    reader = InMemoryMetricReader()
    metrics.set_meter_provider(MeterProvider([reader], shutdown_on_exit=False))

    def gauges() -> dict[str, float]:
        (scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics
        return {metric.name: metric.data.data_points[0].value for metric in scope.metrics if "outbox" in metric.name}

    def listed() -> str:
        return kvctl(node.endpoint, "problems", f"--namespace={namespace}")[0]

    web = open_shop(sqlite_url, workers=False)
    if is_started:
        web.svc.start()
    web.publish("1", "2")
    assert "no process runs its relay" in web.problem("outbox_not_relayed").cause
    until(lambda: "kvctl serve" in listed(), listed)
    assert gauges()["recipes.outbox.backlog"] == 2
    assert gauges()["recipes.outbox.age"] > 0

    open_shop(sqlite_url).svc.start()
    web.wait_until_healthy()
    until(lambda: "outbox" not in listed())
    until(lambda: gauges() == {"recipes.outbox.backlog": 0, "recipes.outbox.age": 0})


@pytest.mark.parametrize("workers", [False, True])
def test_harness_relays_the_rows_of_the_test_and_of_its_handlers(open_shop, sqlite_url, kv_service, workers):  # noqa: F811
    shop = open_shop(sqlite_url)
    receipts = []
    send_receipt = shop.svc.task(name="receipts")(lambda order: receipts.append(order))

    @shop.svc.subscribe("events")
    def charge(order: str, delivery: Delivery) -> None:
        with shop.begin() as session:
            if shop.inbox.claim(session, delivery):
                shop.outbox.enqueue(session, send_receipt.options(delay=3600), order)

    harness = kv_service(shop.svc, workers=workers)
    with shop.svc:
        shop.publish("1", "2", key="a")
        harness.run_until_idle()
    assert (sorted(receipts), shop.rows()) == (["1", "2"], 0)


def test_harness_names_a_row_that_cannot_be_stored(open_shop, sqlite_url, kv_service):  # noqa: F811
    open_shop(sqlite_url, namespace="elsewhere/").publish("1")
    shop = open_shop(sqlite_url)
    harness = kv_service(shop.svc)
    with shop.svc, pytest.raises(TimeoutError, match="row 1 for topic 'events' cannot be stored"):
        harness.run_until_idle(timeout=5)
