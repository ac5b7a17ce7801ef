"""What an outbox and an inbox store. Processes of two releases share the tables and the keys, so it must not change."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime

import pytest
from sqlalchemy import select

from recipes.integrations._outbox import rows
from recipes.integrations._outbox.keys import OutboxKeys
from recipes.integrations._outbox.rows import JOB_BYTES_MAX, Envelope, job_row, message_row, new_id
from recipes.integrations._outbox.tables import identity_of
from recipes.sync import Delivery, Job, Service, Topic
from tests.support.waiting import until


@pytest.fixture
def svc() -> Service:
    """A service that never connects."""
    return Service("shop", namespace="prod/")


def test_message_row_has_the_released_columns(svc):
    columns = message_row(svc, "orders", "sold", 7, {"tenant": "a"}).for_insert()
    envelope = columns.pop("envelope")
    assert len(columns.pop("id")) == 32
    assert columns == {
        "destination": "dad5a62df7d59f334f553f9fe1631ee7",
        "lane": "0226f12bfcf9234c4d93746dc5296f4a",
        "payload": b"sold",
        "size": len("sold") + len(envelope),
    }
    assert json.loads(envelope) == {
        "kind": "topic",
        "name": "orders",
        "namespace": "prod/",
        "headers": {"tenant": "a"},
        "key": "7",
        "priority": 100,
    }


def test_job_row_has_the_released_columns(svc):
    row = job_row(svc, svc.task(name="mail", max_items=5)(lambda to: None), ("ada",), {}, "given")
    assert (row.id, row.destination, row.payload) == ("given", "a5a57dff62f0e8b4129d5e26fb0c5f56", b'{"to":"ada"}')
    assert Envelope.decode(row.envelope) == Envelope("task", "mail", "prod/", {}, priority=100, max_items=5)


def test_added_fields_are_stored_in_the_field_that_0_8_0_does_not_read_for_their_kind(svc):
    svc.topic("room-", prefix=True, keep_messages=None, keep_seconds=60)
    task = svc.task(name="mail")(lambda: None)
    limits = {"keep_messages": None, "keep_bytes": None, "keep_seconds": 60, "prefix": "room-"}
    for row, spare, added in [
        (message_row(svc, "room-1", "x", None, None), "max_items", {"limits": limits}),
        (job_row(svc, task.options(delay=5), (), {}), "key", {"delay": 5}),
        (job_row(svc, task.options(at=datetime.fromtimestamp(7, UTC)), (), {}), "key", {"at": 7}),
    ]:
        fields = json.loads(row.envelope)
        assert (fields.pop(spare), fields.pop("headers")) == (added, {})
        assert set(fields) == {"kind", "name", "namespace", "priority"}
        assert Envelope.decode(row.envelope).encode() == row.envelope


def test_unknown_addition_in_the_spare_field_is_ignored():
    text = '{"kind": "task", "name": "mail", "namespace": "", "headers": {}, "key": {"delay": 5, "colour": "red"}}'
    assert Envelope.decode(text) == Envelope("task", "mail", "", {}, delay=5)


def test_only_rows_with_one_topic_and_key_share_a_lane(svc):
    calls = [("a", 1), ("a", 2), ("b", 1), ("a", None), ("a", None), ("a", "1")]
    lanes = [message_row(svc, topic, "x", key, None).lane for topic, key in calls]
    assert len(set(lanes)) == 5
    assert lanes[0] == lanes[-1]


def test_job_one_byte_above_the_limit_is_rejected(svc):
    task = svc.task(name="mail")(lambda to: None)
    with pytest.raises(ValueError, match="the limit is 1540096;"):
        job_row(svc, task, ("x" * (JOB_BYTES_MAX + 1 - len('{"to":""}')),), {})


def test_id_starts_with_the_time_in_microseconds(monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 0x123456789ABC * 1000)
    first, second = new_id(), new_id()
    assert first[:13] == second[:13] == "0123456789abc"
    assert first != second


@pytest.mark.parametrize("text", ["", "[]", '{"kind": "topic"}'])
def test_damaged_envelope_raises_value_error_without_its_content(text):
    with pytest.raises(ValueError, match=r"^its envelope is damaged"):
        Envelope.decode(text)


def test_keys_have_the_released_layout():
    base = "outboxes/events/c15287fa63591491"
    keys = OutboxKeys.of("events", identity_of("1", "postgresql", "shop"))
    assert (keys.election, keys.stored, keys.wake) == (f"{base}/relay", f"{base}/stored", f"{base}/wake")


def test_claims_have_the_released_ids(open_shop, sqlite_url):
    shop = open_shop(sqlite_url, namespace="prod/")

    @shop.svc.task(name="mail")
    def mail(job: Job) -> None:
        with shop.begin() as session:
            shop.inbox.claim(session, job)

    @shop.svc.subscribe("orders", group="billing")
    def bill(text: str, delivery: Delivery) -> None:
        with shop.begin() as session:
            shop.inbox.claim(session, delivery)

    def claims() -> set[str]:
        with shop.begin() as session:
            return set(session.scalars(select(shop.metadata.tables["recipes_inbox"].c.id)))

    mail.options(id="job-7").enqueue()
    Topic(shop.svc.client, "orders").publish("x", id="order-7")
    (message,) = Topic(shop.svc.client, "orders").messages()
    shop.svc.start()
    until(lambda: len(claims()) == 2)
    assert claims() == {"abfd303a30de096431faf5bc642d3165", rows.digest("prod/", "group", "orders/billing", message.id)}
