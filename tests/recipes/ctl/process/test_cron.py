"""``cron run``: each time once, and what is kept of it."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from asyncio.subprocess import Process
from contextlib import AbstractAsyncContextManager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from recipes import Client
from recipes.ctl.inventory.cron.cron_jobs import CronRun, runs
from recipes.jobs.cron.keys import declarations_prefix
from tests.recipes.ctl.process.launching import (
    PATIENCE,
    STEP_SECONDS,
    complaint,
    end_of,
    kvctl,
    kvctl_here,
    launched,
    line_of,
)
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

RUN = ("cron", "run", "--catch-up=2h", "--ttl=200")
AHEAD = """
import time
from recipes.client import server_clock
from recipes.ctl.cli import main
server_clock.SAMPLE_TIMEOUT_SECONDS = 60  # for a busy machine
time.time = lambda real=time.time: real() + 90
main()
"""


def ahead(endpoint: str, *words: str) -> AbstractAsyncContextManager[Process]:
    """Return a kvctl for which it is 90 s later."""
    return launched(sys.executable, "-c", AHEAD, f"--endpoints={endpoint}", *PATIENCE, *words)


def crontab(folder: Path, schedule: str = "", **jobs: str) -> str:
    """Return a file of jobs, by default daily ones that were missed an hour ago."""
    schedule = schedule or f"{datetime.now(UTC) - timedelta(hours=1):%M %H} * * *"
    lines = [f"# job: {name}\n{schedule} {command}\n" for name, command in jobs.items()]
    (folder / "crontab").write_text(f"HERE={folder}\n" + "".join(lines), encoding="utf-8")
    return str(folder / "crontab")


async def reached(kv: Client, job: str, state: str, count: int = 1) -> CronRun:
    """Wait until so many runs have a state; return the latest."""
    async with asyncio.timeout(STEP_SECONDS), kv.watch("fires", prefix=True) as events:
        while len(found := [run for run in await runs(kv, job) if run.state == state]) < count:
            await events.next()
    return found[0]


async def test_cron_runs_each_scheduled_time_once_despite_clock_skew(endpoint: str, kv: Client, tmp_path: Path) -> None:
    words = (*RUN, "--overlap=allow", crontab(tmp_path, "@every 1s", tick="echo $KVCTL_TIME"))
    async with kvctl(endpoint, *words) as first, ahead(endpoint, *words) as second:
        await complaint(first, "is scheduled")
        await complaint(second, "ahead of the servers' time")
        times = []
        for process in (first, second):
            await reached(kv, "tick", "ended", len(await runs(kv, "tick")) + 2)
            process.terminate()
            code, out, err = await end_of(process)
            assert code == 0, err
            times += out.split()
    assert len(times) == len(set(times))
    assert {run.time for run in await runs(kv, "tick") if run.state == "ended"} <= set(times)
    assert datetime.fromisoformat(max(times)).timestamp() < time.time() + 45


@pytest.mark.parametrize("retry", [False, True])
async def test_cron_job_whose_runner_was_killed_is_reported_and_retried_only_with_the_retry_flag(
    endpoint: str, kv: Client, tmp_path: Path, retry: bool
) -> None:
    words = (*RUN, f"--retry={retry}", crontab(tmp_path, job="echo $KVCTL_TRY; test $KVCTL_TRY = 2 || sleep 600"))
    async with kvctl(endpoint, *words) as first:
        assert await line_of(first) == "1"
        async with ahead(endpoint, *words) as second:
            await complaint(second, "ahead of the servers' time")
            first.kill()
            await end_of(first)
            # Delete the killed process's claim, as the expiry of its lease would.
            await kv.delete("fires.claims/", prefix=True)
            await complaint(second, "is being retried" if retry else f":{first.pid} died")
            run = await reached(kv, "job", "ended" if retry else "given up")
            assert run.process.endswith(f":{(second if retry else first).pid}")
            second.terminate()
            assert (await end_of(second))[:2] == (0, "2\n" if retry else "")


async def test_cron_history_stores_exit_code_and_output_tail(endpoint: str, kv: Client, tmp_path: Path) -> None:
    flood = r"head -c 20000000 /dev/zero; printf '\377\nthe\033end\n'"
    jobs = {"flood": flood, "bad": "cat >&2; exit 3%disk full", "missing": "/no/such", "shot": "kill -9 $$"}
    async with kvctl(endpoint, *RUN, "--retry", "--retry-delay=0", crontab(tmp_path, **jobs)) as process:
        ending = asyncio.create_task(end_of_flood(process))
        for job, code in {"flood": 0, "bad": 3, "missing": 127, "shot": 137}.items():
            assert (await reached(kv, job, "failed" if code else "ended")).report.exit_code == code
        process.terminate()
        size, err = await ending
    assert (size, err.count(b"disk full"), b"Traceback" in err) == (20_000_010, 5, False)
    assert (await kvctl_here(endpoint, "cron", "bad"))[1].split()[-3:] == ["3", "disk", "full"]
    assert (await kvctl_here(endpoint, "cron", "flood"))[1].endswith(" the\\x1bend\n")
    (run,) = json.loads((await kvctl_here(endpoint, "cron", "flood", "-w", "json"))[1])
    assert (len(run["output"]), run["began"] > run["time"]) == (2048, True)


async def end_of_flood(process: Process) -> tuple[int, bytes]:
    """Return the size of the output, which need not be text, and the error output."""
    out, err = await asyncio.wait_for(process.communicate(), STEP_SECONDS)
    return len(out), err


@pytest.mark.parametrize(("drain", "state"), [("10m", "ended"), ("0", "failed")])
async def test_cron_sigterm_lets_a_run_finish_within_the_drain_period(
    endpoint: str, kv: Client, tmp_path: Path, drain: str, state: str
) -> None:
    file = crontab(tmp_path, job="""trap 'exit 0' TERM; echo begun; until [ -e "$HERE/go" ]; do sleep 0.1; done""")
    async with kvctl(endpoint, *RUN, f"--drain={drain}", file) as process:
        await line_of(process)
        process.terminate()
        if state == "ended":
            (tmp_path / "go").touch()
        await reached(kv, "job", state)
        assert (await end_of(process))[0] == 0


async def test_cron_skips_an_overlapping_run(endpoint: str, kv: Client, tmp_path: Path) -> None:
    async with kvctl(endpoint, *RUN, crontab(tmp_path, "@every 1s", job="exec sleep 600")):
        await reached(kv, "job", "skipped")


async def test_cron_stops_a_run_at_its_timeout(endpoint: str, kv: Client, tmp_path: Path) -> None:
    async with kvctl(endpoint, *RUN, "--timeout=100ms", crontab(tmp_path, job="exec sleep 600")):
        report = (await reached(kv, "job", "failed")).report
    assert (report.exit_code, report.interrupted) == (143, True)


async def test_cron_sighup_reloads_the_crontab_and_lets_running_jobs_finish(
    endpoint: str, kv: Client, tmp_path: Path
) -> None:
    slow = """(echo begun; until [ -e "$HERE/go" ]; do sleep 0.1; done; echo finished) &"""
    async with kvctl(endpoint, *RUN, "--drain=0", crontab(tmp_path, slow=slow)) as process:
        assert await line_of(process) == "begun"
        crontab(tmp_path, "61 * * * *", broken="true")
        process.send_signal(signal.SIGHUP)
        await complaint(process, "failed to reload")
        for word in ("added", "edited"):
            crontab(tmp_path, "@every 1s", tick=f"echo {word}")
            process.send_signal(signal.SIGHUP)
            async with asyncio.timeout(STEP_SECONDS):
                while await line_of(process) != word:
                    pass
        (tmp_path / "go").touch()
        assert (await reached(kv, "slow", "ended")).report.output == "begun\nfinished\n"
        process.terminate()
        code, _, err = await end_of(process)
    assert (code, err.count("job 'slow' is unscheduled"), err.count("job 'tick' is scheduled")) == (0, 1, 1)


@pytest.mark.parametrize(("flags", "seconds"), [((), 3600), (("--catch-up=1m",), 60)], ids=["default", "given"])
async def test_daily_job_may_start_an_hour_late_by_default(
    endpoint: str, kv: Client, tmp_path: Path, flags: tuple[str, ...], seconds: int
) -> None:
    async with kvctl(endpoint, "cron", "run", *flags, crontab(tmp_path, report="true")):
        await eventually(lambda: kv.range(declarations_prefix("report"), prefix=True))
    (declared,) = await kv.range(declarations_prefix("report"), prefix=True)
    assert json.loads(declared.value)["late"] == seconds
