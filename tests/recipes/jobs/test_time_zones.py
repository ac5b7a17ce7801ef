"""The zones of pytz and dateutil give the times that ``zoneinfo`` gives."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone, tzinfo
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
import pytz
from dateutil import tz

from recipes import Client, Cron, Service
from recipes.jobs.cron.schedule import CronExpression
from recipes.jobs.queue.due_time import check_due_time
from recipes.jobs.time_zones import named_zone, standard_zone

BERLIN = ZoneInfo("Europe/Berlin")
NAMED = {"zoneinfo": BERLIN, "pytz": pytz.timezone("Europe/Berlin"), "dateutil": tz.gettz("Europe/Berlin")}
NAMELESS = tz.tzstr("CET-1CEST,M3.5.0,M10.5.0/3")

named_zones = pytest.mark.parametrize("zone", NAMED.values(), ids=NAMED)


@pytest.mark.parametrize("zone", [*NAMED.values(), NAMELESS], ids=[*NAMED, "nameless"])
@pytest.mark.parametrize(
    ("day", "expected"),
    [("01-15", ["01:30"]), ("07-15", ["00:30"]), ("03-31", ["01:30"]), ("10-27", ["00:30"])],
    ids=["winter", "summer", "skipped hour", "repeated hour"],
)
def test_cron_expression_has_the_same_times_in_every_librarys_zone(zone: tzinfo, day: str, expected: list[str]) -> None:
    times = CronExpression("30 2 * * *", standard_zone(zone))
    midnight = datetime.fromisoformat(f"2030-{day}T00:00Z")
    first = times.next(midnight)
    assert [f"{time:%H:%M}" for time in (first, times.next(first)) if time.day == midnight.day] == expected


@pytest.mark.parametrize("zone", [pytz.utc, tz.UTC, timezone(timedelta(0))], ids=repr)
def test_every_librarys_utc_is_the_standard_one(zone: tzinfo) -> None:
    assert standard_zone(zone) is UTC


@named_zones
@pytest.mark.parametrize("day", [(1, 15), (7, 15), (3, 31), (10, 27)])
def test_due_time_means_the_wall_time_in_every_librarys_zone(zone: tzinfo, day: tuple[int, int]) -> None:
    at = check_due_time(datetime(2030, *day, 2, 30, tzinfo=zone))
    assert at.timestamp() == datetime(2030, *day, 2, 30, tzinfo=BERLIN).timestamp()


def test_due_time_that_pytz_has_localized_keeps_its_instant() -> None:
    second_occurrence = NAMED["pytz"].localize(datetime(2030, 10, 27, 2, 30), is_dst=False)
    for at in (second_occurrence, second_occurrence + timedelta(days=200)):
        assert check_due_time(at).timestamp() == at.timestamp()


@named_zones
@pytest.mark.asyncio
async def test_cron_jobs_and_stored_schedules_store_the_zones_name(
    kv: Client, endpoint: str, namespace: str, zone: tzinfo
) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace)

    @svc.task
    async def report() -> None: ...

    stored = await report.schedule("leap", "30 2 29 2 *", zone=zone)
    assert (stored.zone, f"{stored.next_time:%H:%M}") == ("Europe/Berlin", "01:30")
    async with Cron(kv, "report", "30 2 29 2 *", zone=zone) as job:
        assert job.next_time() == stored.next_time
        assert job._declared[1] == "Europe/Berlin"


@pytest.mark.parametrize("name", ["Europe/Berln", "Europe", "../Berlin", ""])
def test_unknown_zone_of_a_cron_job_is_an_invalid_argument(name: str) -> None:
    async def report() -> None: ...

    with pytest.raises(ValueError, match=rf"^zone='{name}': unknown time zone; expected a name such as"):
        Service("shop").cron("@daily", zone=name, timeout=60)(report)


def test_zone_whose_file_cannot_be_read_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    """With the package tzdata, which may not be installed, a region's name makes ``zoneinfo`` open a directory."""
    monkeypatch.setattr("recipes.jobs.time_zones.ZoneInfo", Mock(side_effect=IsADirectoryError))
    with pytest.raises(ValueError, match=r"^zone='Europe': unknown time zone"):
        named_zone("Europe")
