"""A cron job that returns after a rollback does not repeat the run that was made under its other name."""

from __future__ import annotations

import asyncio
import shlex
from datetime import UTC, datetime, timedelta

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError, Service
from recipes.jobs.cron.former_names import FormerNames
from tests.recipes.ctl.inventory.commands import kvctl
from tests.recipes.jobs.cron_machines import Clock, clock
from tests.support.waiting import eventually

__all__ = ["clock"]

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

NIGHTLY = "0 3 * * *"


class Releases:
    """Runs the releases of a service one after the other, in January."""

    def __init__(
        self, kv: Client, endpoint: str, namespace: str, clock: Clock, caplog: pytest.LogCaptureFixture
    ) -> None:
        self._kv = kv
        self._options = {"endpoints": endpoint, "namespace": namespace, "ttl": 600}
        self._clock = clock
        self._caplog = caplog

    async def run(
        self, day: int, minutes: int, *jobs: str, service="shop", schedule=NIGHTLY, fails=False, warns=False, **options
    ):
        """Start some minutes after a day's scheduled time, and return the jobs that run for that time."""
        earlier_records = len(self._caplog.records)
        due = datetime(2026, 1, day, 3, tzinfo=UTC)
        self._clock.now = due + timedelta(minutes=minutes)
        svc = Service(service, **self._options)
        ran = []

        def declare(job: str) -> None:
            @svc.cron(schedule, name=f"{service}.{job}", **options)
            async def work() -> None:
                ran.append(job)
                if fails:
                    raise RuntimeError("a bad release")

        for job in jobs:
            declare(job)

        async def is_settled() -> bool:
            for job in jobs:
                if minutes < 0:
                    found = await self._kv.range(f"fires.schedule/{service}.{job}/declared/", prefix=True)
                else:
                    records = await self._kv.range(f"fires/{service}.{job}/2026-01-{day:02d}", prefix=True)
                    found = [record for record in records if len(record.text.split()) > 2]
                if not found:
                    return False
            return True

        async with svc:
            await eventually(is_settled)
            if warns:
                # The warning follows the response to the write of the record, and a stop does not wait for that.
                await eventually(lambda: self._caplog.records[earlier_records:])
        return sorted(ran)


@pytest.fixture
def releases(kv, endpoint, namespace, clock, caplog, monkeypatch) -> Releases:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return Releases(kv, endpoint, namespace, clock, caplog)


@pytest.mark.parametrize("options", [{}, {"late": 7200, "retry": True}])
async def test_neither_name_repeats_a_run_however_often_the_rename_is_rolled_back(releases, options, caplog):
    assert await releases.run(1, 0, "bill", **options) == ["bill"]
    assert await releases.run(2, 0, "charge", **options) == ["charge"]
    assert await releases.run(2, 20, "bill", warns=True, **options) == []
    assert await releases.run(3, 0, "charge", **options) == ["charge"]
    assert await releases.run(3, 20, "bill", warns=True, **options) == []
    assert await releases.run(4, 0, "bill", **options) == ["bill"]
    assert await releases.run(4, 20, "charge", warns=True, **options) == []
    advised = [record.getMessage().split("`")[1].split() for record in caplog.records]
    assert [words[1:4] for words in advised] == [
        ["cron", "trigger", f"shop.{job}"] for job in ("bill", "bill", "charge")
    ]


@pytest.mark.slow
async def test_advised_command_makes_the_run_that_was_not_caught_up(releases, endpoint, namespace, caplog):
    await releases.run(1, 0, "bill")
    await releases.run(2, 0, "report")
    assert await releases.run(2, 20, "bill", warns=True) == []
    _, *command = shlex.split(caplog.records[-1].getMessage().split("`")[1])
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)
    ran = []

    @svc.cron(NIGHTLY)
    async def bill() -> None:
        ran.append("bill")

    async with svc:
        await asyncio.to_thread(kvctl, endpoint, *command)
        await eventually(lambda: ran == ["bill"])


async def test_old_name_that_has_never_run_does_not_repeat_the_run(releases):
    await releases.run(1, -120, "bill")
    await releases.run(1, 0, "charge")
    assert await releases.run(1, 20, "bill") == []


async def test_job_that_the_release_dropped_is_not_covered_by_the_run_of_a_renamed_one(releases):
    await releases.run(1, 0, "backup", "bill")
    await releases.run(2, 0, "charge")
    assert await releases.run(2, 20, "backup", "bill") == ["backup", "bill"]


async def test_several_renamed_jobs_beside_an_unchanged_one_repeat_nothing(releases):
    await releases.run(1, 0, "backup", "bill", "report")
    await releases.run(2, 0, "save", "charge", "report")
    assert await releases.run(2, 20, "backup", "bill", "report") == []


async def test_old_name_catches_up_if_the_new_one_has_not_run(releases):
    await releases.run(1, 0, "bill")
    await releases.run(2, 0, "charge")
    assert await releases.run(3, 20, "bill") == ["bill"]


@pytest.mark.parametrize("retry", [False, True])
async def test_failed_run_under_the_other_name_is_repeated_only_with_retry(releases, retry):
    await releases.run(1, 0, "bill", retry=retry)
    await releases.run(2, 0, "charge", fails=True)
    assert await releases.run(2, 20, "bill", retry=retry) == (["bill"] if retry else [])


@pytest.mark.parametrize("other", [{"service": "shop.eu"}, {"schedule": "0 3 2 * *"}])
async def test_job_of_another_service_or_schedule_is_no_former_name(releases, other):
    await releases.run(1, 0, "bill")
    await releases.run(2, 0, "report", **other)
    assert await releases.run(2, 20, "bill") == ["bill"]


async def test_job_that_is_still_declared_is_no_former_name(releases):
    await releases.run(1, 0, "bill")
    await releases.run(2, 0, "report")
    assert await releases.run(2, 20, "bill", "report") == ["bill"]


async def test_job_of_another_program_with_the_same_service_name_is_no_former_name(releases):
    for day, job in ((1, "bill"), (1, "report"), (2, "report")):
        await releases.run(day, 0, job)
    assert await releases.run(2, 20, "bill") == ["bill"]


async def test_new_job_that_replaces_another_catches_up_within_its_late(releases):
    await releases.run(1, 0, "bill")
    assert await releases.run(1, 20, "report", late=7200) == ["report"]


@pytest.mark.parametrize("code", [Code.PERMISSION_DENIED, Code.UNAVAILABLE])
async def test_only_a_missing_permission_counts_as_no_former_run(kv, monkeypatch, code):
    async def reject(*_, **__):
        raise ClientError(code, "rejected")

    monkeypatch.setattr(Client, "range", reject)
    search = FormerNames(kv, "shop.", dict).find_run("shop.bill", "", owner_suffix="", must_succeed=False)
    (outcome,) = await asyncio.gather(search, return_exceptions=True)
    monkeypatch.undo()
    assert (outcome is None) == (code is Code.PERMISSION_DENIED)
