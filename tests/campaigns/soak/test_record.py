"""The judge of a soak accepts a good one, and finds each broken promise."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.campaigns.soak.record import RESPONSIVE, Record, Run, Task

pytestmark = pytest.mark.slow

SECONDS = 40


def good_soak() -> Record:
    """Return a soak in which everything was done once, some of it by a second holder after the first was too late."""
    record = Record()
    for number in range(SECONDS):
        revision = 10 * number + 2
        for kind, name, tenure in (
            ("order", f"o{number}", ""),
            ("message", f"c{number % 2}:{number // 2}", "7"),
            ("tick", str(1000 + number), "1"),
        ):
            task = Task(kind, name)
            if kind != "tick":
                record.given[task] = kind != "order" or number % 5 > 0
            record.runs[task]["first"] = Run("ada", tenure, revision)
    record.runs[Task("message", "c0:3")]["second"] = Run("bob", "8", 90)
    record.given[Task("order", "never seen")] = False
    record.memory_mib = {"ada": [20.0] * 5 + [40.0, 42.0] * 20, "gone": [10.0, 90.0]}
    record.exits = {"ada": 0}
    record.end_ticks()
    return record


def lose_an_order(record: Record) -> None:
    del record.runs[Task("order", "o7")]


def repeat_an_order(record: Record) -> None:
    record.runs[Task("order", "o7")]["second"] = Run("bob", "", 500)


def repeat_a_message_under_one_right(record: Record) -> None:
    record.runs[Task("message", "c1:4")]["second"] = Run("ada", "7", 500)


def handle_a_message_late(record: Record) -> None:
    record.runs[Task("message", "c1:4")] = {"first": Run("ada", "7", 500)}


def miss_a_time(record: Record) -> None:
    del record.runs[Task("tick", "1012")]


def responsive_log(times: range) -> str:
    return "".join(f"INFO root {RESPONSIVE} {due}\n" for due in times)


def miss_a_time_beside_a_ready_worker(record: Record) -> None:
    miss_a_time(record)
    record.read_log("ada", "job 'tick' missed its run at 1970-01-01T00:16:52Z: no process")
    record.read_log("bob", responsive_log(range(1010, 1013)))


def miss_and_report_ten_times(record: Record) -> None:
    for due in range(1020, 1030):
        del record.runs[Task("tick", str(due))]
    record.read_log("ada", "job 'tick' missed its runs from 1970-01-01T00:17:00Z to 1970-01-01T00:17:09Z: no process")


def keep_memory(record: Record) -> None:
    record.memory_mib["ada"][-20:] = range(40, 80, 2)


def end_with_an_error(record: Record) -> None:
    record.exits["ada"] = 1


def see_a_promise_broken(record: Record) -> None:
    record.broken.append("partition 1 had two owners")


def test_soak_checker_accepts_a_clean_record() -> None:
    assert good_soak().check() == []


@pytest.mark.parametrize(
    ("harm", "verdict"),
    [
        (lose_an_order, "order o7 is lost"),
        (repeat_an_order, "order o7 was done 2 times"),
        (repeat_a_message_under_one_right, "message c1:4 was done 2 times"),
        (handle_a_message_late, "message c1:4 was handled at revision 500, after number 19"),
        (miss_a_time, "tick 1012 is lost"),
        (miss_a_time_beside_a_ready_worker, "although a worker was ready: [1012]"),
        (keep_memory, "the memory of ada grew"),
        (end_with_an_error, "ada ended with 1"),
        (see_a_promise_broken, "two owners"),
    ],
)
def test_soak_checker_detects_each_kind_of_violation(harm: Callable[[Record], None], verdict: str) -> None:
    record = good_soak()
    harm(record)
    (found,) = record.check()
    assert verdict in found


def test_soak_checker_accepts_reported_misses_during_an_outage() -> None:
    record = good_soak()
    miss_and_report_ten_times(record)
    record.read_log("bob", responsive_log(range(1000, 1040)))
    record.outages.append((1020.5, 1029.5))
    assert record.check() == []


def test_soak_checker_rejects_an_unreported_miss_during_an_outage() -> None:
    record = good_soak()
    miss_a_time(record)
    record.outages.append((1011.5, 1013.0))
    assert record.check() == ["tick 1012 is lost"]


@pytest.mark.parametrize("responsive", [range(1000, 1012), range(1011, 1040)], ids=["stalled", "recovering"])
def test_soak_checker_accepts_a_reported_miss_if_no_worker_was_ready(responsive: range) -> None:
    record = good_soak()
    miss_a_time_beside_a_ready_worker(record)
    record.read_log("bob", responsive_log(responsive))
    assert record.check() == []
