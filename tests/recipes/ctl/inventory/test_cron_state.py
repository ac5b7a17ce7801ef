"""What the keys of a cron job say about its workers, and for how long it alerts."""

from __future__ import annotations

import json

import pytest

from kvserver.proto.kv_pb2 import KeyValue
from recipes.ctl.inventory.catalog import Catalog
from recipes.ctl.inventory.cron.cron_state import ALERT_SECONDS, job_state
from recipes.ctl.inventory.live.statistics import job_alerts, longest_gap
from recipes.ctl.inventory.reading.key_classifier import RecipeKind, role_of

pytestmark = pytest.mark.slow

HOUR = 3600


def declared(schedule: str | int = "0 * * * *", *, since: float = 0, zone: str = "UTC") -> str:
    return json.dumps({"schedule": schedule, "zone": zone, "late": 60, "overlap": "skip", "since": since})


def job_with(keys: dict[str, str]):
    catalog = Catalog()
    for key, value in keys.items():
        catalog.put(role_of(key), KeyValue(key=key.encode(), value=value.encode()), 2 * HOUR)
    return catalog.find(RecipeKind.CRON, "", "report")


@pytest.mark.parametrize(
    ("lists", "schedule"), [({"old", "new"}, 30), ({"old"}, 60), (set(), 30), ({"a worker of 0.4.0"}, None)]
)
def test_cron_status_shows_the_newest_schedule_that_a_live_worker_declared(lists, schedule):
    state = job_state({"old": declared(60), "new": declared(30, since=5), "foreign": "{"}, lists, None, 10)
    assert (state.declaration and state.declaration.schedule) == schedule
    assert state.state == ("active" if lists else "no worker")


@pytest.mark.parametrize(("now", "state"), [(2 * HOUR + 59, "active"), (2 * HOUR + 61, "no worker")])
def test_cron_job_consumed_as_an_iterator_counts_as_having_a_worker_until_a_run_is_overdue(now, state):
    assert job_state({"iterators": declared()}, set(), HOUR, now).state == state


def test_cron_state_has_no_next_time_for_an_unknown_time_zone():
    state = job_state({"a": declared(zone="Mars/Olympus")}, {"a"}, None, 0)
    assert (state.state, state.declaration.zone, state.next_time) == ("active", "Mars/Olympus", None)


def test_cron_state_has_no_next_time_for_a_declaration_whose_date_is_out_of_range():
    state = job_state({"a": declared(since=1e300)}, {"a"}, None, 0)
    assert (state.state, state.next_time) == ("active", None)


def test_cron_job_without_a_worker_alerts_for_a_day_from_its_first_missed_run():
    keys = {
        "fires.schedule/report/declared/a": declared(),
        "fires/report/1970-01-01T01:00:00Z": "ada x failed 1",
        "fires/report/1970-01-01T02:00:30.000000Z": "ada x failed 1",
    }
    job = job_with(keys)
    assert longest_gap(job) == 0
    assert [job_alerts(job, 2 * HOUR + late) for late in (59, 61, ALERT_SECONDS + 1)] == [
        (False, 0),
        (False, 61),
        (False, 0),
    ]
    assert job_alerts(job_with(keys | {"fires.workers/report/a/1": "ada"}), 9 * HOUR) == (True, 0)


def test_cron_job_recorded_by_an_older_library_release_stops_alerting_after_long_inactivity():
    job = job_with({f"fires/report/1970-01-01T0{hour}:00:00Z": "ada x failed 1" for hour in (1, 2)})
    assert [job_alerts(job, ALERT_SECONDS + hours * HOUR).is_in_use for hours in (3, 5)] == [True, False]
