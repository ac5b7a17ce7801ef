"""A clean stop relays the committed rows, or warns about those that are left."""

from __future__ import annotations

import threading

import pytest

from recipes.errors import UnavailableError
from recipes.integrations._outbox import relay, transfer
from tests.recipes.outbox.shop import rejecting_batches
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.usefixtures("no_checks")


@pytest.fixture(autouse=True)
def _patient_stop(monkeypatch) -> None:
    monkeypatch.setattr(relay, "STEP_SECONDS_MAX", SECONDS_MAX)


@pytest.fixture
def _never_elected(monkeypatch) -> None:
    """The service stops before its relay has won the election."""

    async def campaign(*_) -> None:
        await relay.asyncio.Event().wait()

    monkeypatch.setattr(relay.Relay, "_campaign", campaign)


def stop_warnings(caplog) -> list[str]:
    return [one.getMessage() for one in caplog.records if "stops with rows left" in one.getMessage()]


@pytest.mark.usefixtures("_never_elected")
def test_stop_relays_every_batch(shop, monkeypatch, caplog):
    monkeypatch.setattr(transfer, "BATCH_ROWS_MAX", 2)
    with shop.svc:
        shop.publish(*"12345")
    assert (shop.stored(), shop.rows(), stop_warnings(caplog)) == (list("12345"), 0, [])


def test_stop_relays_what_a_handler_commits_during_the_drain(shop):
    started = threading.Event()

    @shop.svc.task(name="last")
    def last() -> None:
        started.set()
        until(lambda: not shop.relay.is_leading)
        shop.publish("late")

    shop.start_relay()
    last.enqueue()
    assert started.wait(SECONDS_MAX)
    shop.svc.stop()
    assert (shop.stored(), shop.rows()) == (["late"], 0)


def test_stop_leaves_the_rows_to_another_candidate(shop, caplog):
    shop.svc.client.put(f"{shop.keys().election}/other", "", ttl=60)
    with shop.svc:
        shop.publish("1")
    assert (shop.rows(), stop_warnings(caplog)) == (1, [])


@pytest.mark.usefixtures("_never_elected")
def test_stop_warns_if_the_store_is_unreachable(shop, caplog):
    with rejecting_batches(UnavailableError("no leader")), shop.svc:
        shop.publish("1", "2")
    (warning,) = stop_warnings(caplog)
    assert "(up to 2)" in warning
    assert "no leader" in warning


@pytest.mark.usefixtures("_never_elected")
def test_stop_warns_about_a_rejected_row(shop, caplog):
    shop.publish("1", "2")
    shop.execute("UPDATE recipes_outbox SET envelope = 'damaged' WHERE seq = 1")
    with shop.svc:
        pass
    (warning,) = stop_warnings(caplog)
    assert "(up to 1): row 1 cannot be stored" in warning


@pytest.mark.usefixtures("_never_elected")
def test_stop_warns_if_the_drain_period_is_over(open_shop, sqlite_url, caplog):
    shop = open_shop(sqlite_url, drain=0)
    with shop.svc:
        shop.publish("1")
    (warning,) = stop_warnings(caplog)
    assert "(up to 1): the drain period is over" in warning


@pytest.mark.usefixtures("_never_elected")
def test_stop_does_not_warn_about_a_table_that_was_dropped(shop, caplog):
    shop.publish("1")
    with shop.svc:
        shop.metadata.drop_all(shop.engine)
    assert stop_warnings(caplog) == []


@pytest.mark.usefixtures("_never_elected")
@pytest.mark.parametrize("has_written", [False, True])
def test_stop_without_a_database_warns_only_if_the_process_has_written(shop, caplog, has_written):
    if has_written:
        shop.publish("1")
    with shop.failing(), shop.svc:
        pass
    assert len(stop_warnings(caplog)) == has_written
