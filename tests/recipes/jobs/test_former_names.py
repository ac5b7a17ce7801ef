"""Which stored runs count as a job's run under another name."""

from __future__ import annotations

import pytest

from recipes import Client
from recipes.jobs.cron.former_names import FormerNames, FormerRun
from recipes.jobs.cron.keys import LAST_RUN, RUNS

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

MONDAY, TUESDAY = "2026-01-05T03:00:00Z", "2026-01-06T03:00:00Z"
OWNER = "host 1f-nightly"


async def record_run(kv: Client, job: str, time: str, record: str = f"{OWNER} ended") -> None:
    await kv.put(f"{RUNS}shop.{job}/{time}", record)
    await kv.put(f"{LAST_RUN}shop.{job}", time)


async def find(kv: Client, job: str, time: str, *others: str, must_succeed: bool = False) -> FormerRun | None:
    """Search on behalf of a process that declares ``job`` and ``others`` with the same schedule."""
    declared = {f"shop.{name}": True for name in (job, *others)}
    names = FormerNames(kv, "shop.", lambda: declared)
    return await names.find_run(f"shop.{job}", time, owner_suffix="-nightly", must_succeed=must_succeed)


@pytest.mark.parametrize(
    ("stored", "must_succeed", "adopted"),
    [
        (f"{OWNER} ended", True, f"{OWNER} ended"),
        (f"{OWNER} ended after 3 s", True, f"{OWNER} ended"),
        (f"{OWNER} failed with an error", False, f"{OWNER} failed"),
        (f"{OWNER} failed with an error", True, None),
        (OWNER, False, f"{OWNER} ended"),
        (OWNER, True, None),
        (f"{OWNER} missed", False, None),
        (f"{OWNER} skipped by an operator", False, None),
        ("host 1f-hourly ended", False, None),
    ],
)
async def test_run_is_adopted_with_its_owner_and_state(kv, stored, must_succeed, adopted):
    await record_run(kv, "charge", MONDAY, stored)
    found = await find(kv, "bill", MONDAY, must_succeed=must_succeed)
    assert found == (adopted and FormerRun("shop.charge", adopted))


async def test_job_that_catches_up_first_does_not_make_the_other_one_look_renamed(kv):
    await record_run(kv, "charge", MONDAY)
    assert await find(kv, "backup", MONDAY, "bill") is None
    await record_run(kv, "backup", MONDAY)
    assert await find(kv, "bill", MONDAY, "backup") is None


async def test_jobs_that_have_missed_a_time_are_counted_again_for_the_next_time(kv):
    await record_run(kv, "charge", MONDAY)
    assert await find(kv, "bill", MONDAY, "backup") is None
    await record_run(kv, "charge", TUESDAY)
    await record_run(kv, "backup", TUESDAY)
    assert await find(kv, "bill", TUESDAY, "backup") == FormerRun("shop.charge", f"{OWNER} ended")
