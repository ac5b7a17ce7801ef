"""A row is stored as its writer would have sent it directly, whichever program relays it and however clocks are set."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from recipes.client import server_clock
from recipes.integrations._outbox import rows, tables, transfer
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_policy import RetentionPolicy
from recipes.sync.bridge import run

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)
TOLERANCE = timedelta(minutes=5)


@pytest.fixture
def relay(open_shop, sqlite_url):
    """Another program on the writer's database."""
    return open_shop(sqlite_url, name="worker")


def relay_all(shop) -> None:
    moving = shop.transfer()
    while run(moving.step()):
        pass
    assert shop.rows() == 0, moving.held.oldest()


def recorded_policy(shop, topic: str) -> RetentionPolicy:
    return RetentionPolicy.decode(shop.svc.client.get(TopicKeys(topic).policy).value)


def set_clock(monkeypatch, error: timedelta, *modules) -> None:
    wrong = SimpleNamespace(time=lambda: time.time() + error.total_seconds(), time_ns=time.time_ns)
    for module in modules:
        monkeypatch.setattr(module, "time", wrong)


def set_database_clock(monkeypatch, error: timedelta) -> None:
    expression = f"{tables.NOW_MS_EXPRESSIONS['sqlite']} + {error // timedelta(milliseconds=1)}"
    monkeypatch.setitem(tables.NOW_MS_EXPRESSIONS, "sqlite", expression)


def enqueue(shop, task, *args) -> str:
    with shop.begin() as session:
        return shop.outbox.enqueue(session, task, *args)


def assert_due_in(task, job_id: str, delay: timedelta) -> None:
    status = task.status(job_id)
    assert status.state == "delayed"
    assert abs(status.due_at - datetime.now(UTC) - delay) < TOLERANCE


def test_relay_records_the_limits_that_a_direct_publish_records(shop, relay):
    declarations = {
        "bytes": {"keep_messages": None, "keep_bytes": 10**9},
        "unlimited": {"keep_messages": None},
        "explicit-default": {"keep_messages": 100_000},
        "age": {"keep_seconds": HOUR},
    }
    for name, limits in declarations.items():
        shop.svc.topic(name, **limits)
        shop.svc.topic(f"direct-{name}", **limits)
        shop.publish("x", topic=name)
        shop.svc.publish(f"direct-{name}", "x")
    relay_all(relay)
    for name in declarations:
        assert recorded_policy(shop, name).is_declared
        assert recorded_policy(shop, name).limits == recorded_policy(shop, f"direct-{name}").limits


def test_limits_of_a_prefix_expire_the_messages_and_their_bookkeeping(shop, relay):
    shop.svc.topic("room-", prefix=True, keep_seconds=HOUR)
    shop.publish("x", topic="room-1")
    relay_all(relay)
    assert recorded_policy(shop, "room-1").prefix == "room-"
    assert shop.svc.client.range("topics/room-1/", prefix=True).first.lease_id
    assert shop.svc.client.get(TopicKeys("room-1").policy).lease_id


@pytest.mark.parametrize(("of_writer", "of_relay", "kept"), [(2, None, 2), (5, 2, 5), (None, 2, 2)])
def test_limits_of_the_relay_apply_only_if_the_writer_declares_none(shop, relay, of_writer, of_relay, kept):
    for program, limit in ((shop, of_writer), (relay, of_relay)):
        if limit is not None:
            program.svc.topic("events", keep_messages=limit)
    moving = relay.transfer()
    for value in "123456":
        shop.publish(value)
        run(moving.step())
    assert shop.stored() == list("123456")[-kept:]


def test_writers_with_different_limits_share_a_txn_and_keep_their_order(shop, relay):
    shop.svc.topic("events", keep_seconds=HOUR, keep_messages=100)
    relay.svc.topic("events", keep_seconds=HOUR, keep_messages=200)
    for writer, value in zip((shop, relay, shop, relay), "1234", strict=True):
        writer.publish(value, key=7)
    relay_all(relay)
    assert shop.stored() == list("1234")
    assert shop.svc.client.get(shop.keys().stored).version == 1


@pytest.mark.parametrize("error", [-2 * HOUR, 2 * HOUR], ids=["behind", "ahead"])
@pytest.mark.parametrize("clock", ["writer", "database", pytest.param("relay", marks=pytest.mark.slow)])
def test_due_time_does_not_depend_on_a_wrong_clock(open_shop, sqlite_url, monkeypatch, clock, error):
    if clock == "database":
        set_database_clock(monkeypatch, error)
    else:
        set_clock(monkeypatch, error, *([rows] if clock == "writer" else [server_clock, transfer]))
    shop = open_shop(sqlite_url)
    task = shop.svc.task(name="mail")(lambda: None)
    now = datetime.now(UTC)
    delayed = enqueue(shop, task.options(delay=HOUR))
    scheduled = enqueue(shop, task.options(at=now + HOUR))
    overdue = enqueue(shop, task.options(at=now - HOUR))
    relay_all(shop)
    assert_due_in(task, delayed, HOUR)
    assert_due_in(task, scheduled, HOUR)
    assert task.status(overdue).state == "queued"


def test_delay_includes_the_time_that_the_row_has_waited(open_shop, url):
    shop = open_shop(url)
    task = shop.svc.task(name="mail")(lambda: None)
    overdue, delayed = (enqueue(shop, task.options(delay=hours * HOUR)) for hours in (1, 3))
    shop.execute("UPDATE recipes_outbox SET created_ms = created_ms - 2 * 3600 * 1000")
    relay_all(shop)
    assert task.status(overdue).state == "queued"
    assert_due_in(task, delayed, HOUR)


def test_running_relay_notices_that_the_clock_of_the_database_was_set(shop, monkeypatch):
    task = shop.svc.task(name="mail")(lambda: None).options(delay=3 * HOUR)
    moving = shop.transfer()
    enqueue(shop, task)
    run(moving.step())
    set_database_clock(monkeypatch, HOUR)
    job_id = enqueue(shop, task)
    shop.execute(f"UPDATE recipes_outbox SET created_ms = {tables.NOW_MS_EXPRESSIONS['sqlite']}")
    run(moving.step())
    assert_due_in(task, job_id, 3 * HOUR)


def test_jobs_with_one_delay_keep_their_order_across_batches(shop, monkeypatch):
    monkeypatch.setattr(transfer, "BATCH_ROWS_MAX", 1)
    task = shop.svc.task(name="mail")(lambda: None).options(delay=HOUR)
    with shop.begin() as session:
        ids = [shop.outbox.enqueue(session, task) for _ in range(10)]
    relay_all(shop)
    assert [job.id for job in task.jobs()] == ids


def test_row_of_0_8_0_is_due_at_the_time_in_its_envelope(shop):
    task = shop.svc.task(name="mail")(lambda: None)
    job_id = enqueue(shop, task.options(delay=HOUR))
    released = f"json_set(json_remove(envelope, '$.key'), '$.due_at', {time.time() + HOUR.total_seconds()})"
    shop.execute(f"UPDATE recipes_outbox SET envelope = {released}, created_ms = 0")
    relay_all(shop)
    assert_due_in(task, job_id, HOUR)


def test_time_too_far_ahead_is_rejected_by_its_name(shop):
    task = shop.svc.task(name="mail")(lambda: None).options(at=datetime(9000, 1, 1, tzinfo=UTC))
    with pytest.raises(ValueError, match=r"^at=9000.*at most ten years"):
        enqueue(shop, task)


def test_duplicate_job_needs_no_room_and_warns_only_if_its_arguments_differ(shop, caplog):
    task = shop.svc.task(name="mail", max_items=1)(lambda to: None).options(id=7)
    for to, warnings in [("ada", 0), ("ada", 0), ("bob", 1)]:
        enqueue(shop, task, to)
        relay_all(shop)
        assert caplog.text.count("an item was dropped") == warnings
    assert task.stats().queued == 1
