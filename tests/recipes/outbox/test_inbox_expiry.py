"""When an inbox deletes its expired claims. Its time passes only when a test says so."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import Mock

import pytest
from sqlalchemy import MetaData, select

from recipes.client.shared_lease import KEEP_SECONDS_MAX
from recipes.integrations._outbox import inbox
from recipes.integrations._outbox.inbox import EXPIRY_INTERVAL_SECONDS, EXPIRY_PAUSE_SECONDS
from recipes.integrations.sqlalchemy import Inbox
from recipes.sync import Queue, Topic
from tests.recipes.outbox.manual_clock import ManualClock
from tests.recipes.outbox.samples import delivered

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_checks")]

INTERVAL = EXPIRY_INTERVAL_SECONDS / 2


@pytest.fixture
def clock(monkeypatch) -> ManualClock:
    """The inbox's clock. Its random interval is always the mean."""

    class Mean:
        @staticmethod
        def uniform(low: float, high: float) -> float:
            return (low + high) / 2

    monkeypatch.setattr(inbox, "random", Mean)
    return ManualClock(monkeypatch, inbox)


def claim(shop) -> None:
    (delivery,) = delivered(shop, "billing")
    with shop.begin() as session:
        assert shop.inbox.claim(session, delivery)


def expiry_times(shop) -> list[int]:
    with shop.engine.connect() as connection:
        return connection.scalars(select(shop.metadata.tables["recipes_inbox"].c.expires_ms)).all()


def test_only_a_process_that_has_claimed_deletes_expired_claims_in_batches(open_shop, sqlite_url, clock, monkeypatch):
    monkeypatch.setattr(inbox, "EXPIRED_ROWS_MAX", 2)
    shop = open_shop(sqlite_url, workers=False)
    shop.svc.start()
    shop.execute("INSERT INTO recipes_inbox VALUES ('a', 1), ('b', 2), ('c', 3), ('d', 4), ('e', 5)")
    # This round trip gives the service's loop time to start the inbox's background work.
    assert shop.svc.client.get("any key") is None
    assert not clock.has_new_timer
    claim(shop)
    assert clock.next_timer().seconds == INTERVAL
    progress = [(clock.tick().seconds, len(expiry_times(shop))) for _ in range(4)]
    assert progress == [(EXPIRY_PAUSE_SECONDS, 4), (EXPIRY_PAUSE_SECONDS, 2), (INTERVAL, 1), (INTERVAL, 1)]


@pytest.mark.parametrize("kind", ["job", "renamed job", "message"])
def test_claim_stays_for_as_long_as_its_dead_letter(open_shop, url, clock, monkeypatch, kind):
    producer = open_shop(url, workers=False)
    queue = Queue(producer.svc.client, "refunds")
    topic = Topic(producer.svc.client, "orders")
    queue.put("x", id="a")
    topic.publish("x")

    def handle(shop) -> bool:
        """Commit the item's claim and then fail. Return whether the claim was new."""
        with topic.consume("billing", shards=1) if kind == "message" else queue.consumer() as items:
            item = next(iter(items))
            with shop.begin() as session:
                is_new = shop.inbox.claim(session, item)
            item.reject("the email was not sent")
        return is_new

    assert handle(producer)
    # Take the producer's cleanup timer and never fire it, so that only the worker below deletes claims.
    clock.next_timer()
    if kind == "renamed job":
        queue.cancel(queue.put("y", id="a"))

    # This process declares the item's handlers, but has used the inbox only for a different handler.
    worker = open_shop(url, workers=False)
    worker.svc.task(name="refunds")(lambda: None)
    worker.svc.subscribe("orders", group="billing")(lambda text: None)
    worker.svc.start()
    claim(worker)
    clock.next_timer()
    a_year_later = inbox.now_ms() + 365 * 86_400_000
    monkeypatch.setattr(inbox, "now_ms", lambda: a_year_later)
    clock.tick()
    assert len(expiry_times(worker)) == 1
    assert queue.retry() + topic.consume("billing").retry() == 1
    assert not handle(worker)


def test_dead_letters_are_read_again_only_when_their_claims_need_renewal(open_shop, sqlite_url, clock, monkeypatch):
    reads = Mock(wraps=inbox.dead_letter_claims)
    monkeypatch.setattr(inbox, "dead_letter_claims", reads)
    shop = open_shop(sqlite_url, workers=False)
    shop.svc.start()
    claim(shop)
    clock.next_timer()
    began_ms = inbox.now_ms()
    counts = []
    # By default, a claim is kept for 30 days.
    for days in (0, 1, 15):
        monkeypatch.setattr(inbox, "now_ms", Mock(return_value=began_ms + days * 86_400_000))
        clock.tick()
        counts.append(reads.call_count)
    assert counts == [1, 1, 2]


def test_failed_deletion_is_a_problem_until_one_succeeds_or_the_service_stops(open_shop, sqlite_url, clock):
    shop = open_shop(sqlite_url, workers=False)
    shop.svc.start()
    claim(shop)
    clock.next_timer()
    for recover in (clock.tick, shop.svc.stop):
        shop.execute("INSERT INTO recipes_inbox VALUES ('expired', 1)")
        with shop.failing("DELETE"):
            clock.tick()
        assert shop.problems() == ["inbox_not_expiring"]
        recover()
        assert shop.problems() == []


@pytest.mark.parametrize(("options", "keep_ms"), [({}, 30 * 86_400_000), ({"keep": timedelta(seconds=1.5)}, 1500)])
def test_claim_expires_after_keep(shop, monkeypatch, clock, options, keep_ms):
    monkeypatch.setattr(inbox, "now_ms", lambda: 7)
    (delivery,) = delivered(shop, "billing")
    with shop.svc, shop.begin() as session:
        Inbox(shop.svc, shop.engine, metadata=shop.metadata, **options).claim(session, delivery)
    assert expiry_times(shop) == [7 + keep_ms]


@pytest.mark.parametrize("keep", [0, KEEP_SECONDS_MAX + 1])
def test_keep_out_of_range_is_rejected(shop, keep):
    with pytest.raises(ValueError, match="keep"):
        Inbox(shop.svc, shop.engine, metadata=MetaData(), keep=keep)


def test_unreachable_database_is_not_blamed_on_a_permission(open_shop, sqlite_url, clock):
    shop = open_shop(sqlite_url, workers=False)
    shop.svc.start()
    claim(shop)
    clock.next_timer()
    with shop.failing():
        clock.tick()
    assert shop.problem("inbox_not_expiring").remedy.startswith("check that the database is reachable")


def test_missing_privilege_is_a_problem_until_it_is_granted(open_shop, postgresql, clock):
    url = postgresql.create_database()
    admin = open_shop(url, workers=False)
    admin.execute("DROP ROLE IF EXISTS clerk; CREATE ROLE clerk LOGIN; GRANT INSERT ON recipes_inbox TO clerk")
    clerk_url = admin.engine.url.set(username="clerk").render_as_string()
    shop = open_shop(clerk_url, workers=False, creates_tables=False)
    shop.svc.start()
    claim(shop)
    clock.next_timer()
    clock.tick()
    assert (
        shop.problem("inbox_not_expiring").remedy
        == "let the database user read and update the table, and delete from it"
    )
    admin.execute("GRANT SELECT, DELETE ON recipes_inbox TO clerk; INSERT INTO recipes_inbox VALUES ('expired', 1)")
    clock.tick()
    assert "inbox_not_expiring" not in shop.problems()
    admin.execute("DROP OWNED BY clerk")
