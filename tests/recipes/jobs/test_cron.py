from __future__ import annotations

import asyncio
import sys
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from recipes import Client, Cron, Fire, OutcomeUnknownError, Put
from recipes.client import server_clock
from recipes.client.session import Attempts
from recipes.jobs.cron import cron as cron_module
from recipes.jobs.cron.active_runs import ActiveRuns
from recipes.jobs.cron.held_run import HeldRun
from recipes.jobs.cron.program_cron import ProgramCron
from recipes.jobs.cron.schedule import CronExpression, Every
from recipes.testing import FaultProxy
from tests.recipes.conftest import Connect, not_through_proxy
from tests.recipes.jobs.cron_machines import Clock, Machines, clock, machines
from tests.recipes.leases import revoke_unannounced
from tests.support.platforms import needs_fork
from tests.support.waiting import eventually

__all__ = ["clock", "machines"]

SECONDS = 30
BERLIN = ZoneInfo("Europe/Berlin")


def times(expression: str, start: datetime, count: int) -> list[str]:
    schedule = CronExpression(expression, start.tzinfo or UTC)
    found = []
    for _ in range(count):
        start = schedule.next(start)
        found.append(start.astimezone(BERLIN).strftime("%d %H:%M%z"))
    return found


# Tests of cron schedules.


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("*/20 8-9 * * *", ["01 08:00", "01 08:20", "01 08:40", "01 09:00"]),
        ("5,10 0 * jan mon", ["05 00:05", "05 00:10", "12 00:05", "12 00:10"]),
        # If both the day of the month and the weekday are restricted, a day has to match only one of them.
        ("0 0 13 * fri", ["02 00:00", "09 00:00", "13 00:00", "16 00:00"]),
        # If one of the two day fields starts with a star, a day has to match both.
        ("0 12 */10 * 0-7/2", ["01 12:00", "11 12:00", "31 12:00", "01 12:00"]),
        ("@weekly", ["04 00:00", "11 00:00", "18 00:00", "25 00:00"]),
        ("@midnight", ["02 00:00", "03 00:00", "04 00:00", "05 00:00"]),
    ],
)
def test_cron_expression_yields_the_expected_times(expression: str, expected: list[str]) -> None:
    assert [found[:8] for found in times(expression, datetime(2026, 1, 1, tzinfo=BERLIN), 4)] == expected


@pytest.mark.parametrize(("schedule", "minutes"), [(10, 1), ("*/10 * * * *", 5), ("@hourly", 30), ("@monthly", 60)])
def test_cron_run_may_be_late_by_half_its_period_within_limits(schedule: str | int, minutes: int) -> None:
    assert Cron(Client("127.0.0.1:1"), "report", schedule)._late == timedelta(minutes=minutes)


def test_cron_daily_time_fires_once_across_a_dst_transition() -> None:
    spring, autumn = datetime(2026, 3, 28, 12, tzinfo=BERLIN), datetime(2026, 10, 24, 12, tzinfo=BERLIN)
    assert times("30 2 * * *", spring, 2) == ["29 03:30+0200", "30 02:30+0200"]
    assert times("30 2 * * *", autumn, 2) == ["25 02:30+0200", "26 02:30+0100"]
    night = datetime(2026, 10, 25, 1, tzinfo=BERLIN)
    assert times("0 * * * *", night, 3) == ["25 02:00+0200", "25 02:00+0100", "25 03:00+0100"]


@pytest.mark.parametrize(
    ("expression", "reason"),
    [
        ("* * * *", "five fields"),
        ("60 * * * *", "minute '60' is not within 0-59"),
        ("* 9-8 * * *", "hour '9-8'"),
        ("* * * foo *", "month 'foo'"),
        ("*/0 * * * *", "minute"),
        ("0 0 31 feb *", "never matches"),
    ],
)
def test_invalid_cron_expressions_are_rejected(expression: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        CronExpression(expression)


@given(
    st.sampled_from(["Europe/Berlin", "America/Nuuk", "Australia/Lord_Howe", "Africa/Cairo", "Pacific/Apia"]),
    st.sets(st.integers(0, 59), min_size=1, max_size=3),
    st.sets(st.integers(0, 23), min_size=1) | st.just(set(range(24))),
    st.datetimes(datetime(2011, 1, 1), datetime(2026, 12, 1)),
    st.integers(1, 72),
)
@settings(max_examples=50, deadline=None)
def test_cron_expression_times_match_a_brute_force_scan(
    zone_name: str, minutes: set[int], hours: set[int], start: datetime, span_hours: int
) -> None:
    """Compares with looking at every minute; what comes in addition are times of an hour that a change left out."""
    zone = ZoneInfo(zone_name)
    schedule = CronExpression(f"{','.join(map(str, minutes))} {','.join(map(str, hours))} * * *", zone)
    start = start.replace(second=0, microsecond=0, tzinfo=UTC)
    end = start + timedelta(hours=span_hours)
    expected = set()
    for minute in range(1, span_hours * 60 + 1):
        moment = start + timedelta(minutes=minute)
        wall = moment.astimezone(zone)
        if wall.minute in minutes and wall.hour in hours and (wall.fold == 0 or len(hours) == 24):
            expected.add(moment)
    found, moment = set(), start
    while (moment := schedule.next(moment)) <= end:
        found.add(moment)
    assert expected <= found
    offsets = {(start + timedelta(hours=hour)).astimezone(zone).utcoffset() for hour in range(-25, span_hours + 1)}
    if len(offsets) == 1:
        assert found == expected
    assert schedule.latest(start, end) == (max(found) if found else None)


def test_cron_expression_finds_a_leap_day_on_a_sunday() -> None:
    assert CronExpression("0 0 29 feb */7").next(datetime(2033, 1, 1, tzinfo=UTC)).year == 2060


def test_cron_intervals_are_aligned_to_the_unix_epoch() -> None:
    assert Every(90).next(datetime(1970, 1, 1, 0, 1, 30, tzinfo=UTC)) == datetime(1970, 1, 1, 0, 3, tzinfo=UTC)
    with pytest.raises(ValueError, match="every=0"):
        Every(0)


# Tests of cron jobs.


@pytest.mark.asyncio
async def test_each_cron_time_is_claimed_by_exactly_one_process(kv: Client, connect: Connect, clock: Clock) -> None:
    taken: list[Fire] = []
    woken = asyncio.Event()

    async def work(cron: Cron) -> None:
        async for fire in cron:
            assert await kv.txn(when=[fire.guard()], then=[Put("report", fire.time.isoformat())])
            taken.append(fire)
            woken.set()

    crons = [Cron(await connect(), "report", "0 3 * * *") for _ in range(5)]
    tasks = [asyncio.ensure_future(work(cron)) for cron in crons]
    for day in range(1, 4):
        assert crons[0].next_time() == datetime(2026, 1, day, 3, tzinfo=UTC)
        clock.now = datetime(2026, 1, day, 3, 0, 1, tzinfo=UTC)
        await asyncio.wait_for(woken.wait(), SECONDS)
        woken.clear()
        await eventually(lambda: all(cron._considered == clock.now - timedelta(seconds=1) for cron in crons))
    for cron in crons:
        cron.close()
    await asyncio.wait_for(asyncio.gather(*tasks), SECONDS)
    assert [fire.time.day for fire in taken] == [1, 2, 3]
    assert [fire.fencing_token for fire in taken] == sorted({fire.fencing_token for fire in taken})
    assert [moment.day for moment, _ in await crons[0].history()] == [3, 2, 1]


@pytest.mark.asyncio
async def test_cron_catches_up_a_missed_run_only_within_the_late_limit(kv: Client, clock: Clock) -> None:
    clock.now = datetime(2026, 1, 1, 3, 0, 30, tzinfo=UTC)
    fire = await Cron(kv, "report", "* * * * *", late=300).next(timeout=SECONDS)
    assert fire.time == datetime(2026, 1, 1, 3, 0, tzinfo=UTC)
    with pytest.raises(TimeoutError):
        # This run has already been claimed.
        await Cron(kv, "report", "* * * * *", late=300).next(timeout=0.1)
    with pytest.raises(TimeoutError):
        # This run was due 30 seconds ago, which exceeds `late`.
        await Cron(kv, "other", "0 * * * *", late=10).next(timeout=0.1)


@pytest.mark.asyncio
async def test_cron_with_a_slow_clock_does_not_repeat_an_old_run(
    kv: Client, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cron_module, "HISTORY_FIRES", 2)
    cron = Cron(kv, "report", 60)
    for minute in range(5):
        clock.now = datetime(2026, 1, 1, 3, minute, 1, tzinfo=UTC)
        await cron.next(timeout=SECONDS)
    assert [moment.minute for moment, _ in await cron.history()] == [4, 3, 2]
    clock.is_synchronized = False
    # Set the clock back to a run that is no longer in the history. It must still not be claimed again.
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    with pytest.raises(TimeoutError):
        await Cron(kv, "report", 60).next(timeout=0.1)


@pytest.mark.asyncio
async def test_cancelling_cron_next_does_not_lose_the_run_it_already_claimed(kv: Client, clock: Clock) -> None:
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    cron = Cron(kv, "report", 3600)
    async with kv.watch("fires/report/", prefix=True) as events:
        calling = asyncio.ensure_future(cron.next())
        event = await events.next(SECONDS)
        calling.cancel()
        await asyncio.wait({calling})
    fire = (await cron.next(timeout=SECONDS)) if calling.cancelled() else calling.result()
    assert fire.fencing_token == event.revision


@pytest.mark.asyncio
async def test_cron_rejects_an_invalid_name_or_late_limit(kv: Client) -> None:
    with pytest.raises(ValueError, match="job name 'a/b'"):
        Cron(kv, "a/b", 60)
    with pytest.raises(ValueError, match="late=0"):
        Cron(kv, "a", 60, late=0)


async def until_ends(process: asyncio.subprocess.Process) -> None:
    process.kill()
    await process.wait()


@pytest.mark.asyncio
async def test_cron_removes_future_runs_claimed_by_a_process_with_a_fast_clock(kv: Client, clock: Clock) -> None:
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    assert (await Cron(kv, "report", "0 3 * * *").next(timeout=SECONDS)).time.day == 1
    clock.now += timedelta(days=365)
    wrong = Cron(kv, "report", "0 3 * * *")
    assert (await wrong.next(timeout=SECONDS)).time.year == 2027
    clock.now = datetime(2026, 1, 2, 3, 0, 1, tzinfo=UTC)
    assert (await Cron(kv, "report", "0 3 * * *").next(timeout=SECONDS)).time == datetime(2026, 1, 2, 3, tzinfo=UTC)
    clock.now = datetime(2026, 1, 3, 3, 0, 1, tzinfo=UTC)
    # The process whose clock was ahead works normally once its clock is corrected.
    assert (await wrong.next(timeout=SECONDS)).time.day == 3
    # The history, which older versions of the library rely on, has no trace of the run in the future.
    assert [item.key for item in await kv.range("fires/report/", prefix=True)] == [
        f"fires/report/2026-01-0{day}T03:00:00Z" for day in (1, 2, 3)
    ]
    last = await kv.get("fires.last/report")
    assert last is not None
    assert last.text == "2026-01-03T03:00:00Z"


@pytest.mark.asyncio
async def test_cron_removes_a_premature_claim_so_the_run_fires_on_time(kv: Client, clock: Clock) -> None:
    """A clock that was a day ahead took tomorrow's time; once that has come, nobody could tell."""
    clock.now = datetime(2026, 1, 2, 3, 0, 1, tzinfo=UTC)
    await Cron(kv, "report", "0 3 * * *").next(timeout=SECONDS)
    clock.now = datetime(2026, 1, 2, 2, 59, 45, tzinfo=UTC)
    waiting = asyncio.ensure_future(Cron(kv, "report", "0 3 * * *").next(timeout=SECONDS))
    async with kv.watch("fires/report/", prefix=True, puts=False) as events:
        if await kv.get("fires.last/report") is not None:
            await events.next(SECONDS)
    clock.now = datetime(2026, 1, 2, 3, 0, 1, tzinfo=UTC)
    assert (await waiting).time == datetime(2026, 1, 2, 3, tzinfo=UTC)


@pytest.mark.asyncio
async def test_cron_keeps_premature_claims_when_the_server_time_is_unknown(kv: Client, clock: Clock) -> None:
    # The last run lies in the future. Without the server's time, the job cannot tell whose clock is wrong.
    await kv.put("fires.last/report", "2026-01-02T03:00:00Z")
    clock.is_synchronized = False
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    with pytest.raises(TimeoutError):
        await Cron(kv, "report", "0 3 * * *").next(timeout=0.1)
    assert [item.key for item in await kv.range("fires", range_end="fires.s")] == ["fires.last/report"]
    assert not await kv.range("fires/", prefix=True)


@pytest.mark.asyncio
@not_through_proxy("need not tell the time")
async def test_cron_uses_server_time_over_a_skewed_clock_after_an_initial_outage(
    endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server_clock, "time", SimpleNamespace(time=lambda: datetime.now(UTC).timestamp() + 86_400))
    monkeypatch.setattr(server_clock, "SAMPLE_TIMEOUT_SECONDS", SECONDS)
    async with FaultProxy(endpoint) as proxy:
        proxy.cut()
        async with Client(proxy.endpoint, namespace=namespace, timeout=SECONDS) as kv:
            taking = asyncio.create_task(Cron(kv, "report", daily_an_hour_ago(), late=7200).next(timeout=SECONDS))
            await eventually(lambda: "no server reported its time" in caplog.text)
            proxy.restore()
            assert (await taking).time < datetime.now(UTC)


# Tests of runs that are retried.


@pytest.mark.asyncio
async def test_unfinished_cron_run_is_retried_by_another_process(kv: Client, connect: Connect, clock: Clock) -> None:
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    first, second = [Cron(await connect(), "report", "0 3 * * *", retry=True) for _ in range(2)]
    fire = await first.next(timeout=SECONDS)
    other = asyncio.ensure_future(second.next(timeout=SECONDS))
    with pytest.raises(RuntimeError, match="out of paper"):
        async with first:
            assert await kv.txn(when=[fire.guard()], then=[Put("report", "begun")])
            raise RuntimeError("out of paper")
    again = await other
    assert (again.time, again.tries) == (fire.time, 2)
    assert again.fencing_token > fire.fencing_token
    assert not await kv.txn(when=[fire.guard()])
    assert await kv.txn(when=[again.guard()])
    await second.done()
    async with Cron(kv, "report", "0 3 * * *", retry=True) as third:
        with pytest.raises(TimeoutError):
            await third.next(timeout=0.1)


@pytest.mark.asyncio
async def test_cron_async_for_loop_marks_each_run_done_so_no_other_process_retries_it(
    kv: Client, connect: Connect, clock: Clock
) -> None:
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    days = []
    async with Cron(kv, "report", "0 3 * * *", retry=True) as cron:
        async for fire in cron:
            days.append(fire.time.day)
            clock.now += timedelta(days=1)
            if len(days) == 3:
                break
    assert days == [1, 2, 3]
    assert not await kv.range("fires.open/", prefix=True)
    assert not await kv.range("fires.claims/", prefix=True)
    async with Cron(await connect(), "report", "0 3 * * *", retry=True) as cron:
        clock.now -= timedelta(days=1)
        with pytest.raises(TimeoutError):
            await cron.next(timeout=0.1)


@pytest.mark.asyncio
async def test_cron_run_is_abandoned_after_max_attempts(
    kv: Client, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    for tries in range(1, 6):
        cron = Cron(kv, "report", "0 3 * * *", retry=True)
        assert (await cron.next(timeout=SECONDS)).tries == tries
        await cron.__aexit__(RuntimeError, None, None)
    cron = Cron(kv, "report", "0 3 * * *", retry=True)
    async with kv.watch("fires.open/", prefix=True, puts=False) as events:
        waiting = asyncio.ensure_future(cron.next())
        await events.next(SECONDS)
    cron.close()
    with pytest.raises(StopAsyncIteration):
        await waiting
    assert "is abandoned" in caplog.text


def daily_an_hour_ago() -> str:
    """Return a schedule of which no further time comes while a test runs."""
    return f"{datetime.now(UTC) - timedelta(hours=1):%M %H} * * *"


WORKER = """
import asyncio, sys
from recipes import Client, Cron

async def main(endpoint, namespace, schedule):
    async with Client(endpoint, namespace=namespace, timeout=30) as kv:
        async for fire in Cron(kv, "report", schedule, late=7200, retry=True, ttl=2):
            print(fire.time.isoformat(), flush=True)
            await asyncio.sleep(3600)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.asyncio
async def test_cron_run_of_a_killed_process_is_retried(kv: Client, endpoint: str, namespace: str) -> None:
    schedule = daily_an_hour_ago()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", WORKER, endpoint, namespace, schedule, stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    try:
        time = (await asyncio.wait_for(process.stdout.readline(), SECONDS)).decode().strip()
    finally:
        await until_ends(process)
    async with Cron(kv, "report", schedule, late=7200, retry=True, ttl=60) as cron:
        fire = await cron.next(timeout=SECONDS)
        assert (fire.time.isoformat(), fire.tries) == (time, 2)


FORKING = """
import asyncio, os, sys
from recipes import Client, Cron
from recipes.jobs.cron.cron import NEVER

def run(cron, name):
    async def main():
        taking = asyncio.ensure_future(cron.next())
        while cron._considered == NEVER and not taking.done():
            await asyncio.sleep(0.01)
        cron.close()
        try:
            return await taking
        except StopAsyncIteration:
            return None
    said = "took" if asyncio.run(main()) else "did not take"
    os.write(1, f"{name} {said}\\n".encode())  # in one piece: the other child writes too

cron = Cron(Client(sys.argv[1], namespace=sys.argv[2], timeout=30), "report", sys.argv[3], late=7200)
children = []
for _ in range(2):
    child = os.fork()
    if not child:
        run(cron, "child")
        os._exit(0)
    children.append(child)
for child in children:
    os.waitpid(child, 0)
"""


@pytest.mark.asyncio
@needs_fork
async def test_forked_children_claim_each_cron_run_once(endpoint: str, namespace: str) -> None:
    schedule = daily_an_hour_ago()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-W", "ignore", "-c", FORKING, endpoint, namespace, schedule, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await asyncio.wait_for(process.communicate(), SECONDS)
    assert sorted(output.decode().splitlines()) == ["child did not take", "child took"]


@pytest.mark.parametrize(
    ("expression", "said"),
    [
        ("*/90 * * * *", r"once every hour, at minute 0.*timedelta\(minutes=90\)"),
        ("0 */36 * * *", r"once every day.*timedelta\(hours=36\)"),
        ("0 0 */45 * *", r"once every month.*timedelta\(days=45\)"),
        ("0 0 1 */18 *", r"once every year.*fire\.time"),
    ],
)
def test_cron_step_larger_than_its_field_warns(expression: str, said: str) -> None:
    with pytest.warns(UserWarning, match=said):
        Cron(Client("127.0.0.1:0"), "report", expression)


def test_cron_step_equal_to_its_field_does_not_warn() -> None:
    assert not CronExpression("*/60 */24 * */12 */7").surprises


@pytest.mark.asyncio
@pytest.mark.parametrize("noticed_by", ["the dropped timetable", "the failed task"])
async def test_cron_run_is_retried_if_the_async_for_body_raises_without_a_context_manager(
    kv: Client, clock: Clock, noticed_by: str
) -> None:
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    kept = Cron(kv, "report", "0 3 * * *", retry=True) if noticed_by == "the failed task" else None

    async def loop() -> None:
        async for _ in kept or Cron(kv, "report", "0 3 * * *", retry=True):
            raise ConnectionError

    with pytest.raises(ConnectionError):
        await (asyncio.create_task(loop()) if kept else loop())
    async with Cron(kv, "report", "0 3 * * *", retry=True) as other:
        assert (await other.next(timeout=SECONDS)).tries == 2


# Tests of Cron.run().


@pytest.mark.asyncio
async def test_rare_cron_job_catches_up_after_a_deploy_but_not_when_it_is_new(machines: Machines, kv: Client) -> None:
    machines.clock.now += timedelta(minutes=30)
    machines.start()
    await eventually(lambda: all(cron._knows_schedule_start for cron in machines._running))
    await machines.nothing_begins()
    await machines.stop()
    machines.clock.now += timedelta(days=1)
    machines.start()
    (await machines.begins(2)).set_result(None)


@pytest.mark.asyncio
async def test_cron_skips_an_overlapping_run_and_continues_after_a_failed_one(machines: Machines) -> None:
    machines.start()
    first = await machines.begins(1)
    machines.clock.now += timedelta(days=1)
    await machines.show("running", "skipped")
    first.set_exception(ConnectionError())
    await machines.show("failed", "skipped")
    machines.clock.now += timedelta(days=1)
    (await machines.begins(3)).set_result(None)
    await machines.show("failed", "skipped", "ended")


@pytest.mark.asyncio
@pytest.mark.parametrize("too_long", [False, True])
async def test_cron_overlap_wait_delays_a_run_and_skips_it_once_too_late(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, too_long: bool
) -> None:
    waits = asyncio.Event()
    wait_for_end = ActiveRuns.wait_for_end
    monkeypatch.setattr(ActiveRuns, "wait_for_end", lambda *args: waits.set() or wait_for_end(*args))
    machines.start(overlap="wait")
    first = await machines.begins(1)
    machines.clock.now += timedelta(days=1)
    await asyncio.wait_for(waits.wait(), SECONDS)
    assert machines.begun.empty()
    if too_long:
        machines.clock.now += timedelta(hours=1)
        await machines.show("running", "skipped")
    else:
        machines.clock.now += timedelta(minutes=59)
        first.set_result(None)
        await machines.begins(2)


@pytest.mark.asyncio
async def test_cron_overlap_allow_starts_runs_concurrently(machines: Machines) -> None:
    machines.start(overlap="allow")
    for day in (1, 2, 3):
        await machines.begins(day)
        machines.clock.now += timedelta(days=day < 3)
    await machines.show("running", "running", "running")


@pytest.mark.asyncio
async def test_failed_cron_run_is_retried_after_backoff_without_overlap(machines: Machines) -> None:
    machines.start(retry=True, retry_delay=timedelta(hours=25))
    (await machines.begins(1)).set_exception(ConnectionError())
    await machines.show("waiting")
    await machines.nothing_begins()
    machines.clock.now += timedelta(days=1)
    second = await machines.begins(2)
    machines.clock.now += timedelta(hours=2)
    await machines.nothing_begins()
    second.set_result(None)
    (await machines.begins(1, tries=2)).set_result(None)
    await machines.show("ended", "ended")


@pytest.mark.asyncio
async def test_cron_run_that_always_times_out_is_abandoned(machines: Machines) -> None:
    machines.start(retry=True, retry_delay=0, timeout=0.01)
    await machines.show("given up")
    assert machines.begun.qsize() == 5


@pytest.mark.asyncio
async def test_cron_run_is_cancelled_and_retried_after_session_loss(kv: Client, machines: Machines) -> None:
    # The TTL is short because the worker notices the revocation only at its next renewal.
    machines.start(retry=True, ttl=10)
    first = await machines.begins(1)
    (claim,) = await kv.range("fires.claims/", prefix=True)
    await revoke_unannounced(kv, claim.lease_id)
    await machines.begins(1, tries=2)
    await asyncio.wait({first}, timeout=SECONDS)
    assert first.cancelled()


@pytest.fixture
def losses(monkeypatch: pytest.MonkeyPatch) -> list[OutcomeUnknownError]:
    """Loses the answer to the first txn that writes; empty after that."""
    txn = Client.txn
    losses = [OutcomeUnknownError(14, "the connection broke")]

    async def lossy(self: Client, **parts: Any) -> object:
        result = await txn(self, **parts)
        if parts.get("when") and result and losses:
            raise losses.pop()
        return result

    monkeypatch.setattr(Client, "txn", lossy)
    return losses


@pytest.mark.asyncio
@pytest.mark.parametrize("retry", [False, True])
async def test_cron_claim_with_a_lost_response_uses_no_extra_attempt(
    kv: Client, clock: Clock, losses: list[OutcomeUnknownError], retry: bool
) -> None:
    clock.now = datetime(2026, 1, 1, 3, 0, 1, tzinfo=UTC)
    begun: asyncio.Queue[HeldRun] = asyncio.Queue()
    cron = ProgramCron(kv, "report", "0 3 * * *", retry=retry, ttl=60)
    async with asyncio.timeout(SECONDS), kv.watch("fires.claims/", prefix=True) as claims, asyncio.TaskGroup() as tasks:
        tasks.create_task(cron.run_programs(begun.put, overlap="skip", retry_delay=0, drain=SECONDS))
        first_claim, held = await claims.next(), await begun.get()
        cron.close()
    assert (held.fencing_token, held.run.tries, losses) == (first_claim.revision, 1, [])


@pytest.mark.asyncio
@pytest.mark.parametrize("session_lasts", [False, True])
async def test_cron_runs_once_despite_a_lost_claim_response(
    machines: Machines, losses: list[OutcomeUnknownError], monkeypatch: pytest.MonkeyPatch, session_lasts: bool
) -> None:
    if not session_lasts:
        monkeypatch.setattr(Attempts, "backoff", lambda attempts, _: attempts._session.close())
    machines.start()
    (await machines.begins(1)).set_result(None)
    await machines.show("ended")
    assert not losses
    assert machines.begun.empty()


@pytest.mark.asyncio
async def test_cron_skips_its_run_if_another_starts_between_overlap_check_and_claim(
    kv: Client, machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = ActiveRuns.begin

    async def overtaken(*args: Any, **options: Any) -> object:
        await kv.put("fires.claims/report/2025-12-31T03:00:00Z", "another process")
        return await begin(*args, **options)

    monkeypatch.setattr(ActiveRuns, "begin", overtaken)
    machines.start()
    await machines.show("skipped")
