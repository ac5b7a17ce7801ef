"""Which unfinished run of a cron job is retried next, and when one is abandoned."""

from __future__ import annotations

import json
import math

import pytest

from recipes import Cron
from recipes.jobs.cron.active_runs import TRIES_MAX, ActiveRuns, Run, recent_crashes
from recipes.jobs.cron.run_report import RunError
from recipes.jobs.cron.workers import Worker
from tests.recipes.jobs.cron_claims import claim, day, history, record, store
from tests.recipes.jobs.cron_machines import clock

__all__ = ["clock"]

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

NOW = 1000


def open_run(offset, tries=1, **more):
    return {f"fires.open/report/{day(offset)}": json.dumps({"owner": "host other", "tries": tries, **more})}


def runs_of(kv, *, retry=True):
    return ActiveRuns(kv, "report", "host me", 600, retry=retry)


@pytest.mark.parametrize(
    ("stored", "alone", "expected"),
    [
        ({}, False, None),
        (open_run(1), True, (1, 0, True)),
        (open_run(1, TRIES_MAX - 1, not_before=NOW), True, (1, NOW, False)),
        (open_run(1, TRIES_MAX, not_before=NOW + 1), True, (1, NOW + 1, False)),
        (open_run(1, not_before=NOW + 2) | open_run(2, not_before=NOW + 1), True, (2, NOW + 1, False)),
        (open_run(1) | {claim(1): "its owner"}, False, None),
        (open_run(1) | {claim(2): "another run"}, False, (1, 0, True)),
        (open_run(1) | {claim(2): "another run"}, True, None),
    ],
)
async def test_unclaimed_run_with_the_earliest_retry_time_is_next(kv, stored, alone, expected):
    await store(kv, stored)
    orphan = await runs_of(kv).find_orphan(NOW, alone=alone)
    if expected is None:
        assert (orphan.record, orphan.not_before, orphan.has_crashed) == (None, math.inf, False)
    else:
        assert orphan.record.key.endswith(day(expected[0]))
        assert (orphan.not_before, orphan.has_crashed) == expected[1:]


@pytest.mark.parametrize(
    ("retry", "tries", "words"), [(True, TRIES_MAX, "after 5 unfinished"), (False, 1, "host died")]
)
@pytest.mark.parametrize("error", [None, RunError("OSError: no disk", "the traceback")])
async def test_run_without_attempts_left_is_abandoned_with_its_last_error(kv, caplog, retry, tries, words, error):
    await store(kv, open_run(1, tries, not_before=NOW))
    if error is not None:
        await kv.put(record(1), f"host other failed 0.100 {error.encode()}")
    assert (await runs_of(kv, retry=retry).find_orphan(NOW, alone=True)).record is None
    assert await history(kv) == {record(1): "host other given-up" + (f" - {error.encode()}" if error else "")}
    assert not await kv.range("fires.open/", prefix=True)
    assert caplog.text.count(words) == 1


@pytest.mark.parametrize("value", ["", "[]", "{}", '{"owner": "host other", "tries": "many"}'])
async def test_invalid_open_run_is_named_in_the_error(kv, value):
    [key] = open_run(1)
    await kv.put(key, value)
    with pytest.raises(ValueError, match=f"'{key}' is not a valid run record"):
        await runs_of(kv).find_orphan(NOW, alone=True)


@pytest.mark.parametrize(
    ("overlap", "other_key", "is_retried"),
    [("allow", claim(2), True), ("skip", claim(2), False), ("wait", claim(2), False), ("allow", claim(1), False)],
)
async def test_retry_respects_a_run_that_starts_just_before_its_claim(kv, clock, overlap, other_key, is_retried):
    class Overtaken(Worker):
        async def claim(self, begin):
            await kv.put(other_key, "another process")
            return await begin

    await store(kv, open_run(1))
    taken = await Cron(kv, "report", "0 3 * * *", retry=True)._take_over(Overtaken(overlap))
    assert isinstance(taken, Run) is is_retried
    if is_retried:
        await taken.claim.release()
        assert (taken.time, taken.tries) == (day(1), 2)


@pytest.mark.parametrize(
    ("newest_first", "crashes"),
    [
        (["host a", "host a given-up", "host a ended 1.0", "host a"], 2),
        (["- - missed", "host a skipped", "running", "host a"], 1),
        (["host a failed 1.0", "host a"], 0),
        (['host a given-up - {"error": "OSError"}', "host a"], 0),
    ],
)
async def test_crashes_are_counted_back_to_the_last_run_with_an_outcome(kv, newest_first, crashes):
    for age, text in enumerate(newest_first):
        await store(kv, {record(-age): text} | ({claim(-age): "its owner"} if text == "running" else {}))
    records = await kv.range("fires/report/", prefix=True, descending=True)
    assert recent_crashes(records, await kv.range("fires.claims/", prefix=True)) == crashes
