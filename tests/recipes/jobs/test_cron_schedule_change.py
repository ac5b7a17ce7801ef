"""A changed schedule starts at the time of the change."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from recipes import Client, Cron, Put
from recipes.jobs.cron.schedule import CronExpression
from recipes.jobs.cron.schedule_change import ScheduleChange
from tests.recipes.jobs.cron_machines import NIGHTLY, Clock, clock, cron_messages, day, states
from tests.support.waiting import eventually

__all__ = ["clock"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 60
MORNING = "0 6 * * *"
PATIENT = timedelta(hours=12)


async def claims_nothing(cron: Cron) -> None:
    """Start a process, and stop it when it has checked for missed runs."""
    checked = asyncio.Event()
    report_missed = cron._report_missed

    async def report(*args: object) -> bool:
        is_complete = await report_missed(*args)
        checked.set()
        return is_complete

    cron._report_missed = report
    waiting = asyncio.create_task(cron.next())
    await eventually(lambda: checked.is_set() or waiting.done())
    cron.close()
    with pytest.raises(StopAsyncIteration):
        await waiting


@pytest.mark.parametrize("late", [60, PATIENT])
@pytest.mark.parametrize(
    ("schedule", "zone"), [(MORNING, "UTC"), ("0 3,6 * * *", "UTC"), (NIGHTLY, "America/Sao_Paulo"), (21_600, "UTC")]
)
async def test_cron_time_before_a_schedule_change_is_neither_missed_nor_caught_up(
    kv: Client, clock: Clock, caplog: pytest.LogCaptureFixture, schedule: str | int, zone: str, late: float
) -> None:
    clock.now = day(1)
    await Cron(kv, "report", NIGHTLY).next(timeout=SECONDS)
    clock.now = day(1, hour=8)
    for _ in range(2):
        await claims_nothing(Cron(kv, "report", schedule, zone=zone, late=late))
    assert (await states(kv), cron_messages(caplog)) == ([(1, "")], [])


async def test_cron_time_after_a_schedule_change_counts_as_missed_and_is_caught_up(kv: Client, clock: Clock) -> None:
    clock.now = day(1)
    await Cron(kv, "report", NIGHTLY).next(timeout=SECONDS)
    clock.now = day(1, hour=4)
    await claims_nothing(Cron(kv, "report", MORNING))
    clock.now = day(1, hour=8)
    await claims_nothing(Cron(kv, "report", MORNING))
    assert await states(kv) == [(1, ""), (1, "missed")]
    assert (await Cron(kv, "report", MORNING, late=PATIENT).next(timeout=SECONDS)).time.hour == 6


async def test_cron_worker_with_the_old_schedule_keeps_the_recorded_schedule_change(kv: Client, clock: Clock) -> None:
    clock.now = day(1)
    await Cron(kv, "report", NIGHTLY).next(timeout=SECONDS)
    clock.now = day(1, hour=4)
    await claims_nothing(Cron(kv, "report", MORNING))
    await ScheduleChange(kv, "report", CronExpression(NIGHTLY)).find(day(0), record=True)
    clock.now = day(1, hour=8)
    assert (await Cron(kv, "report", MORNING, late=PATIENT).next(timeout=SECONDS)).time.hour == 6


async def test_cron_schedule_rollback_counts_as_a_schedule_change(kv: Client, clock: Clock) -> None:
    clock.now = day(1)
    await Cron(kv, "report", NIGHTLY).next(timeout=SECONDS)
    clock.now = day(2, hour=2)
    await claims_nothing(Cron(kv, "report", MORNING))
    clock.now = day(2, hour=4)
    await claims_nothing(Cron(kv, "report", NIGHTLY, late=PATIENT))
    assert await states(kv) == [(1, "")]


async def test_two_schedules_of_one_cron_job_coexist_and_run_a_common_time_once(
    kv: Client, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    clock.now = day(1)
    old = Cron(kv, "report", "0 3,9 * * *")
    new = Cron(kv, "report", "0 6,9 * * *")
    await old.next(timeout=SECONDS)
    clock.now = day(1, hour=7)
    await claims_nothing(Cron(kv, "report", "0 6,9 * * *"))
    clock.now = day(1, hour=9)
    await new.next(timeout=SECONDS)
    await claims_nothing(Cron(kv, "report", "0 3,9 * * *"))
    for hour, cron in ((3, old), (6, new)):
        clock.now = day(2, hour=hour)
        await cron.next(timeout=SECONDS)
    assert [time.hour for time, _ in reversed(await new.history())] == [3, 9, 3, 6]
    assert cron_messages(caplog) == []


@pytest.mark.parametrize(("schedule", "expected"), [(MORNING, []), (NIGHTLY, [(2, "missed")])])
async def test_cron_detects_a_schedule_change_from_a_run_record_written_by_an_older_release(
    kv: Client, clock: Clock, schedule: str, expected: list[tuple[int, str]]
) -> None:
    time = "2026-01-01T03:00:00Z"
    await kv.txn(then=[Put(f"fires/report/{time}", "host:1 0a ended 0.1"), Put("fires.last/report", time)])
    clock.now = day(2, hour=8)
    await claims_nothing(Cron(kv, "report", schedule))
    assert await states(kv) == [(1, "ended"), *expected]


async def test_cron_delete_removes_the_schedule_change_record(kv: Client, clock: Clock) -> None:
    clock.now = day(1)
    await Cron(kv, "report", NIGHTLY).next(timeout=SECONDS)
    await claims_nothing(Cron(kv, "report", MORNING))
    assert await Cron(kv, "report", MORNING).delete() == 4
    assert len(await kv.range("", prefix=True)) == 0
