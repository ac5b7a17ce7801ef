"""The rules by which a stored schedule advances: missed times, edits and daylight saving time."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest

from recipes.jobs.schedules.record import Definition, ScheduleRecord

HOURLY = Definition("0 * * * *", "UTC", "{}")


def at(time: str, day: str = "2030-01-01") -> datetime:
    return datetime.fromisoformat(f"{day}T{time}").replace(tzinfo=UTC)


def enqueue_until(record: ScheduleRecord, now: datetime) -> tuple[ScheduleRecord, list[str]]:
    times = []
    while record.next_time <= now:
        time = record.time_to_enqueue(now)
        times.append(f"{time:%H:%M:%S}")
        record = record.advanced(time, "job")
    return record, times


@pytest.mark.parametrize(
    ("schedule", "now", "expected"),
    [
        ("0 * * * *", "01:59:00", ["01:00:00"]),
        ("0 * * * *", "05:30:00", ["05:00:00"]),
        ("0 * * * *", "05:00:30", ["05:00:00"]),
        ("* * * * *", "05:00:00", ["05:00:00"]),
        (20, "01:00:50", ["01:00:00", "01:00:20", "01:00:40"]),
        (20, "05:00:10", ["04:59:20", "04:59:40", "05:00:00"]),
    ],
)
def test_task_schedule_skips_times_over_a_minute_late_except_the_latest(schedule, now, expected):
    record = ScheduleRecord(Definition(schedule, "UTC", "{}"), at("01:00:00"))
    assert enqueue_until(record, at(now))[1] == expected


@pytest.mark.parametrize(
    ("expression", "day", "expected"),
    [
        ("30 2 * * *", "2030-03-31", ["01:30:00"]),  # Daylight saving time starts, so 02:30 does not exist.
        ("30 2,3 * * *", "2030-03-31", ["01:30:00"]),
        ("30 2 * * *", "2030-10-27", ["00:30:00"]),  # Daylight saving time ends, so 02:30 occurs twice.
        ("30 * * * *", "2030-10-27", ["00:30:00", "01:30:00", "02:30:00"]),
    ],
)
def test_task_schedule_neither_repeats_nor_drops_a_time_across_dst(expression, day, expected):
    definition = Definition(expression, "Europe/Berlin", "{}")
    record = ScheduleRecord(definition, definition.times.next(at("00:00", day)))
    enqueued = []
    for minute in range(0, 180, 10):
        now = at(f"{minute // 60:02}:{minute % 60:02}", day)
        # Before each step, store an equivalent definition, as an application that keeps rewriting its schedules would.
        edit = Definition(expression + " " * (minute // 10), "Europe/Berlin", "{}")
        record, times = enqueue_until(ScheduleRecord.decode(record.redefined(edit, now).encode().encode()), now)
        enqueued += times
    assert enqueued == expected


@pytest.mark.parametrize(
    ("edit", "now", "next_time"),
    [
        (Definition("0 * * * *", "UTC", '{"user":7}'), "04:10", "02:00"),
        (Definition("0,30 * * * *", "UTC", "{}"), "02:00:01", "02:00"),
        (Definition("0,30 * * * *", "UTC", "{}"), "01:10", "01:30"),
        (Definition("15 * * * *", "UTC", "{}"), "04:20", "05:15"),
        (Definition("0,30 * * * *", "UTC", "{}"), "00:59:58", "01:30"),
        (HOURLY, "00:10", "01:00"),
    ],
    ids=["arguments", "shared due time", "earlier", "no catch-up", "editor's clock behind", "clock corrected"],
)
def test_editing_a_task_schedule_neither_repeats_nor_loses_a_time(edit, now, next_time):
    record = ScheduleRecord(HOURLY, at("02:00"), at("01:00"), "job").redefined(edit, at(now))
    assert (record.definition, record.next_time) == (edit, at(next_time))


@pytest.mark.parametrize(
    "damage",
    [{"next": "2030-01-01"}, {"next": 7}, {"priority": -1}, {"headers": {"a": 1}}, {"item": "\ud800"}, {"zone": []}],
)
def test_decoding_a_damaged_schedule_record_raises_value_error(damage):
    stored = json.loads(ScheduleRecord(HOURLY, at("02:00")).encode()) | damage
    with pytest.raises(ValueError, match="its record is invalid"):
        ScheduleRecord.decode(json.dumps(stored).encode())


@pytest.mark.parametrize(
    ("record", "next_time"),
    [
        (ScheduleRecord(HOURLY, at("09:00"), at("08:00")), "02:00"),
        (ScheduleRecord(HOURLY, at("03:00")), "02:00"),
        (ScheduleRecord(HOURLY, at("02:00"), at("01:00")), "02:00"),
        (ScheduleRecord(HOURLY, at("00:00")), "00:00"),
        (ScheduleRecord(HOURLY, at("02:30"), at("01:00")), "02:30"),
    ],
    ids=["enqueued early", "stored by a wrong clock", "right", "overdue", "other time zone database"],
)
def test_only_a_schedule_that_a_wrong_clock_advanced_is_rewound(record, next_time):
    assert record.rewound(at("01:10")).next_time == at(next_time)


def test_a_schedule_is_not_rewound_for_the_accepted_clock_skew():
    record = ScheduleRecord(HOURLY, at("02:00"), at("01:00"))
    assert record.rewound(at("00:59:56")) == record


def test_a_time_that_was_enqueued_early_comes_again_at_its_real_time():
    rewound = ScheduleRecord(HOURLY, at("03:00"), at("02:00")).rewound(at("01:10"))
    assert enqueue_until(rewound.without_repeats(at("02:00:01")), at("02:00:01"))[1] == ["02:00:00"]


def test_a_clock_that_was_briefly_behind_repeats_no_time():
    record = ScheduleRecord(HOURLY, at("09:00"), at("08:00"))
    assert record.rewound(at("01:10")).without_repeats(at("08:10")) == record
