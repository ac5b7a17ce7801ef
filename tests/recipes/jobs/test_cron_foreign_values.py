"""A value that another program has written into a cron job's keys is ignored or replaced, and stops nothing."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from datetime import timedelta

import pytest

from recipes.jobs.cron.job_declaration import JobDeclaration, store_declaration
from recipes.jobs.cron.keys import declarations_prefix, workers_prefix
from recipes.jobs.cron.run_report import RunError, RunReport
from recipes.jobs.cron.schedule import Every
from recipes.jobs.cron.schedule_change import ScheduleChange
from tests.recipes.jobs.cron_claims import DUE, LATEST, day

DECLARATION = JobDeclaration(60, "UTC", 30.0, "skip", 1000.0)
REPORT = RunReport("2026-01-20T03:00:00Z", 3, "the output", interrupted=True)
ERROR = RunError("OSError: no disk", "the traceback")

FOREIGN = ["", "text", "[]", "7", "{}"]


@pytest.mark.parametrize(
    ("value", "fields", "number"),
    [
        (DECLARATION, asdict(DECLARATION), "schedule"),
        (REPORT, REPORT._asdict(), "exit_code"),
        (ERROR, ERROR._asdict(), ""),
    ],
    ids=["declaration", "report", "error"],
)
def test_only_a_complete_value_is_decoded(value, fields, number):
    assert value.decode(json.dumps(fields)) == value
    incomplete = [json.dumps({name: fields[name] for name in fields if name != missing}) for missing in fields]
    infinite = [json.dumps(fields | {number: float("inf")})] if number else []
    for text in (*FOREIGN, *incomplete, *infinite):
        assert value.decode(text) is None


@pytest.mark.asyncio
@pytest.mark.parametrize("value", [*FOREIGN, '{"schedule": "other", "since": "yesterday"}'])
async def test_foreign_record_of_a_schedule_change_is_replaced(kv, value):
    await kv.put(LATEST, day(-1))
    await kv.put("fires.schedule/report/changed", value)
    change = ScheduleChange(kv, "report", Every(60))
    assert await change.find(DUE, record=True) == DUE
    assert await change.find(DUE + timedelta(days=1), record=True) == DUE


@pytest.mark.asyncio
async def test_declaration_replaces_foreign_and_unused_ones_and_keeps_its_first_time(kv):
    prefix = declarations_prefix("report")
    for name in ("own", "unused", "running"):
        await kv.put(prefix + name, "text")
    await kv.put(workers_prefix("report", "running") + "1", "a worker of another release")
    changed = replace(DECLARATION, late=5.0, since=3000.0)
    for declared, expected in ((DECLARATION,) * 2, (replace(DECLARATION, since=2000.0), DECLARATION), (changed,) * 2):
        await store_declaration(kv, "report", "own", declared)
        stored = {item.key: JobDeclaration.decode(item.value) for item in await kv.range(prefix, prefix=True)}
        assert stored == {prefix + "own": expected, prefix + "running": None}
