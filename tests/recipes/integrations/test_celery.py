"""The beat scheduler, tick by tick, with a clock that the tests set. Real processes: tests/campaigns/frameworks."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest
import pytz

pytest.importorskip("celery")

from celery import Celery
from celery.schedules import crontab, schedule
from dateutil import tz

from kvserver.errors import Code
from recipes.errors import ClientError, OutcomeUnknownError, UnavailableError
from recipes.integrations import celery as integration
from recipes.sync import Client
from tests.support.processes import refusing_port

pytestmark = pytest.mark.slow

NOON = datetime(2031, 1, 15, 12, tzinfo=UTC)
HOUR = 3600


class Fleet:
    """Beat schedulers on one cluster. Time passes only in :meth:`advance`."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self.elapsed = 0.0
        self.sent: list[str] = []
        self.schedulers: list[Any] = []

    def start(self, entries: dict[str, object], *, skew: float = 0, lazy: bool = False, **settings: object) -> Any:
        app = Celery("shop", broker="memory://", set_as_current=False)
        app.conf.update({"result_expires": None, "recipes_beat_namespace": self.namespace, **settings})
        app.conf.beat_schedule = {name: {"task": name, "schedule": when} for name, when in entries.items()}
        scheduler = integration.Scheduler(app, lazy=lazy)
        scheduler.apply_entry = lambda entry, producer: self.sent.append(entry.name)

        async def cluster_time() -> datetime:
            return NOON + timedelta(seconds=self.elapsed + skew)

        scheduler._cluster_time = cluster_time
        self.schedulers.append(scheduler)
        if not lazy:
            scheduler.tick()
        return scheduler

    def advance(self, seconds: float, *schedulers: Any) -> list[str]:
        """Let time pass, tick each scheduler twice, and return what was sent since the last call."""
        self.elapsed += seconds
        for scheduler in schedulers * 2:
            scheduler.tick()
        sent, self.sent = self.sent, []
        return sent


@pytest.fixture
def fleet(endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    fleet = Fleet(namespace)
    monkeypatch.setenv("KVCTL_ENDPOINTS", endpoint)
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    monkeypatch.setattr(integration, "time", SimpleNamespace(monotonic=lambda: fleet.elapsed))
    yield fleet
    for scheduler in fleet.schedulers:
        scheduler.close()


@pytest.fixture
def store(endpoint: str, namespace: str) -> Iterator[Client]:
    with Client(endpoint, namespace=namespace + "beats/shop/", timeout=30) as client:
        yield client


def intercept_next_txn(scheduler: Any, intercept: Callable[..., Any]) -> None:
    """Replace the scheduler's next txn with ``intercept(send)``."""
    client = scheduler._client

    def txn(**request: Any) -> Any:
        scheduler._client = client
        return intercept(lambda: client.txn(**request))

    scheduler._client = SimpleNamespace(get=client.get, txn=txn)


def test_celery_beat_interval_counts_from_when_the_first_scheduler_loaded_the_entry(fleet: Fleet) -> None:
    first = fleet.start({"poll": 60, "sweep": 90})
    assert fleet.advance(40, first) == []
    second = fleet.start({"poll": 60, "sweep": 90})
    assert second.tick() == 20
    assert fleet.advance(20, second, first) == ["poll"]
    assert fleet.advance(30, first, second) == ["sweep"]
    assert fleet.advance(30, first, second) == ["poll"]


def test_celery_beat_that_loses_the_race_for_a_run_skips_it_and_still_sends_other_entries(fleet: Fleet) -> None:
    loser = fleet.start({"daily": 24 * HOUR, "later": 25 * HOUR})

    async def lose(send: Callable[[], Any]) -> Any:
        tomorrow = NOON + timedelta(days=1)
        record = integration._BeatRecord(last_run=tomorrow, next_run=tomorrow + timedelta(days=1), claim="other")
        await loser._client.put("beats/shop/daily", record.model_dump_json())
        return await send()

    intercept_next_txn(loser, lose)
    assert fleet.advance(24 * HOUR, loser) == []
    assert fleet.advance(HOUR, loser) == ["later"]


@pytest.mark.parametrize("applied", ["before the error", "during the retry", "never"])
def test_celery_beat_sends_a_task_once_when_its_claim_response_is_lost(fleet: Fleet, applied: str) -> None:
    unlucky, other = fleet.start({"poll": 60}), fleet.start({"poll": 60})
    delayed = []

    async def lose_response(send: Callable[[], Any]) -> None:
        delayed.append(send)
        if applied == "before the error":
            await send()
        raise OutcomeUnknownError(Code.UNAVAILABLE, "connection lost")

    async def arrive_late(send: Callable[[], Any]) -> Any:
        await delayed[0]()
        return await send()

    intercept_next_txn(unlucky, lose_response)
    fleet.elapsed += 60
    assert unlucky.tick() == integration.RETRY_SECONDS
    assert fleet.sent == []
    if applied == "during the retry":
        intercept_next_txn(unlucky, arrive_late)
    assert fleet.advance(1, unlucky, other) == ["poll"]
    assert fleet.advance(30, unlucky, other) == []
    assert fleet.advance(30, unlucky, other) == ["poll"]


def test_celery_beat_warns_once_during_an_outage_and_sends_one_catch_up_run_afterwards(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    scheduler = fleet.start({"poll": 60})
    client, error = scheduler._client, UnavailableError(Code.UNAVAILABLE, "no leader")

    async def fail(key: str) -> None:
        raise error

    scheduler._client = SimpleNamespace(get=fail)
    try:
        assert fleet.advance(600, scheduler) == []
        assert [each.levelno for each in caplog.records if "is paused" in each.message] == [logging.WARNING]
        error = ClientError(Code.PERMISSION_DENIED, "etcdserver: permission denied")
        with pytest.raises(ClientError, match="permission denied"):
            scheduler.tick()
    finally:
        scheduler._client = client
    assert fleet.advance(1, scheduler) == ["poll"]


def test_celery_beats_with_skewed_clocks_send_each_run_once(fleet: Fleet) -> None:
    fast, slow = (fleet.start({"report": crontab(0, 13)}, skew=skew) for skew in (2, -2))
    assert fleet.advance(HOUR - 2, fast, slow) == ["report"]
    assert fleet.advance(4, slow, fast) == []
    assert fleet.advance(24 * HOUR, slow, fast) == ["report"]


def test_celery_beat_crontab_uses_the_time_zone_of_the_application(fleet: Fleet) -> None:
    first, second = (fleet.start({"report": crontab(0, 9)}, timezone="America/New_York") for _ in range(2))
    assert fleet.advance(2 * HOUR - 1, first, second) == []
    assert fleet.advance(1, first, second) == ["report"]
    assert fleet.advance(24 * HOUR - 1, second, first) == []
    assert fleet.advance(1, second, first) == ["report"]


@pytest.mark.parametrize("zone", [str, pytz.timezone, tz.gettz], ids=["name", "pytz", "dateutil"])
@pytest.mark.parametrize(("day", "hours"), [((3, 29), 23), ((10, 25), 25)], ids=["spring", "autumn"])
def test_celery_beat_crontab_keeps_its_wall_time_across_dst(
    fleet: Fleet, zone: Callable[[str], object], day: tuple[int, int], hours: int
) -> None:
    fleet.advance((datetime(2031, *day, 14, tzinfo=ZoneInfo("Europe/Berlin")) - NOON).total_seconds())
    scheduler = fleet.start({"report": crontab(0, 15)}, timezone=zone("Europe/Berlin"))
    assert fleet.advance(HOUR, scheduler) == ["report"]
    assert fleet.advance(hours * HOUR - 1, scheduler) == []
    assert fleet.advance(1, scheduler) == ["report"]


def test_celery_beat_resumes_after_a_clock_that_was_ahead_is_corrected(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    right = fleet.start({"poll": 60})
    fleet.start({"poll": 60}, skew=24 * HOUR)
    # This run is sent by the scheduler whose clock is ahead.
    assert fleet.advance(60, right) == ["poll"]
    assert "recorded by a wrong clock" in caplog.text
    assert fleet.advance(60, right) == ["poll"]


@pytest.mark.parametrize(("hour", "zone"), [(15, "UTC"), (13, "Atlantic/South_Georgia")])
def test_celery_beat_does_not_resend_a_crontab_changed_to_an_earlier_time_today(
    fleet: Fleet, hour: int, zone: str
) -> None:
    assert fleet.advance(HOUR, fleet.start({"report": crontab(0, 13)})) == ["report"]
    fleet.advance(3 * HOUR)
    # In both test cases, the new schedule is due at 15:00 UTC.
    changed = fleet.start({"report": crontab(0, hour)}, timezone=zone)
    assert fleet.advance(23 * HOUR - 1, changed) == []
    assert fleet.advance(1, changed) == ["report"]


def test_celery_beat_does_not_send_a_changed_crontab_early_after_a_second_restart(fleet: Fleet) -> None:
    assert fleet.advance(HOUR, fleet.start({"report": crontab(0, 13)})) == ["report"]
    fleet.advance(6 * HOUR)
    fleet.start({"report": crontab(0, 17)})  # It is now 19:00.
    fleet.advance(20 * HOUR)
    # It is now 15:00 on the next day, which is after the old schedule's next run.
    restarted = fleet.start({"report": crontab(0, 17)})
    assert fleet.advance(2 * HOUR - 1, restarted) == []
    assert fleet.advance(1, restarted) == ["report"]


def test_celery_beat_changed_interval_starts_at_the_change_and_survives_a_restart(fleet: Fleet) -> None:
    fleet.start({"poll": 24 * HOUR})
    fleet.advance(5 * HOUR)
    fleet.start({"poll": 2 * HOUR})
    fleet.advance(HOUR)
    restarted = fleet.start({"poll": 2 * HOUR})
    assert fleet.advance(HOUR - 1, restarted) == []
    assert fleet.advance(1, restarted) == ["poll"]


def test_celery_beat_without_its_broker_leaves_the_run_to_another_scheduler(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    cut_off, healthy = fleet.start({"poll": 60}), fleet.start({"poll": 60})
    cut_off.app.conf.broker_write_url = f"amqp://127.0.0.1:{refusing_port()}"
    assert fleet.advance(60, cut_off) == []
    assert fleet.advance(1, cut_off) == []
    assert caplog.text.count("cannot reach its broker") == 1
    assert fleet.advance(0, healthy) == ["poll"]
    cut_off.app.conf.broker_write_url = "memory://"
    assert fleet.advance(60, cut_off) == ["poll"]


@pytest.mark.parametrize("strategy", ["round-robin", "shuffle"])
def test_celery_beat_sends_if_any_failover_broker_is_reachable(fleet: Fleet, strategy: str) -> None:
    scheduler = fleet.start({"poll": 60}, broker_failover_strategy=strategy)
    down = f"amqp://127.0.0.1:{refusing_port()}"
    scheduler.app.conf.broker_write_url = f"{down};{down}"
    assert fleet.advance(60, scheduler) == []
    scheduler.app.conf.broker_write_url = f"{down};{down};memory://"
    assert fleet.advance(1, scheduler) == ["poll"]


def test_celery_beat_restart_catches_up_once_and_does_not_delay_an_interval(fleet: Fleet) -> None:
    entries = {"report": crontab(0, 13), "weekly": 7 * 24 * HOUR}
    fleet.start(entries)
    fleet.advance(3 * 24 * HOUR)
    assert fleet.advance(0, fleet.start(entries), fleet.start(entries)) == ["report"]
    fleet.advance(4 * 24 * HOUR - 1)
    assert fleet.advance(1, fleet.start({"weekly": entries["weekly"]})) == ["weekly"]


def test_celery_beat_deletes_the_record_of_a_removed_entry_once_no_scheduler_has_the_entry(
    fleet: Fleet, store: Client
) -> None:
    old, new = fleet.start({"old/name": 60}), fleet.start({"new": 24 * HOUR})
    assert fleet.advance(2 * HOUR, old, new) == ["old/name"]
    assert [each.key for each in store.range("", prefix=True)] == ["new", "old/name"]
    fleet.advance(2 * HOUR, new)
    assert [each.key for each in store.range("", prefix=True)] == ["new"]


def test_two_celery_beats_send_backend_cleanup_once(fleet: Fleet) -> None:
    first, second = (fleet.start({}, result_expires=HOUR) for _ in range(2))
    assert fleet.advance(16 * HOUR, first, second) == ["celery.backend_cleanup"]


@pytest.mark.parametrize("error", [ZeroDivisionError(), UnavailableError("another cluster is unreachable")])
def test_celery_beat_keeps_sending_despite_a_bad_record_or_schedule(
    fleet: Fleet, store: Client, caplog: pytest.LogCaptureFixture, error: Exception
) -> None:
    class Broken(schedule):
        def is_due(self, last_run_at: datetime) -> None:
            raise error

    store.put("poll", "not a record")
    scheduler = fleet.start({"broken": Broken(1), "poll": 60})
    assert fleet.advance(60, scheduler) == ["poll"]
    logged = {record.exc_info[1] for record in caplog.records if record.exc_info}
    assert error in {one.__cause__ or one for one in logged}


def test_celery_beats_with_different_names_do_not_share_entries(fleet: Fleet, store: Client) -> None:
    assert fleet.start({"poll": 60}, lazy=True).info.endswith(f"{fleet.namespace}beats/shop/")
    assert store.get("poll") is None
    shop, staging = fleet.start({"poll": 60}), fleet.start({"poll": 60}, recipes_beat_name="staging")
    assert fleet.advance(60, shop, staging) == ["poll", "poll"]
    with pytest.raises(ValueError, match="without slashes"):
        fleet.start({}, recipes_beat_name="shop/eu")
