"""The ``kv_service`` fixture in tests that freeze time."""

import subprocess
import sys

import pytest

SUITE = """
import asyncio
from datetime import UTC, datetime

import freezegun
import pytest
import time_machine
from recipes import Service, sync

pytest_plugins = ["recipes.testing.plugin"]
THEN = datetime(2012, 1, 14, tzinfo=UTC)


@pytest.fixture(params=["freezegun", "time-machine"])
def advance(request):
    if request.param == "freezegun":
        with freezegun.freeze_time(THEN) as frozen:
            yield frozen.tick
    else:
        with time_machine.travel(THEN, tick=False) as traveller:
            yield traveller.shift


def check_blocking(kv_service, freeze):
    svc, seen = sync.Service("shop"), []

    @svc.task(retry_delay=600)
    def remind(job: sync.Job, again: bool):
        seen.append(datetime.now(UTC))
        if again:
            remind.enqueue(True)
        elif job.tries == 1:
            raise OSError("the first attempt fails")

    harness = kv_service(svc)
    with svc:
        advance = freeze()
        remind.options(delay=3600).enqueue(False)
        harness.run_until_idle()
        assert seen == [THEN, THEN]

        limit = svc.limit("login", 1, per=600)
        assert [limit.allow("ada"), limit.allow("ada")] == [True, False]
        advance(601)
        assert [limit.allow("ada"), limit.allow("ada")] == [True, False]

        remind.enqueue(True)
        with pytest.raises(TimeoutError):
            harness.run_until_idle(timeout=0.1)


def test_frozen_before_the_node_starts(advance, kv_service):
    check_blocking(kv_service, lambda: advance)


def test_frozen_while_the_service_runs(kv_service, request):
    def freeze():
        freezer = freezegun.freeze_time(THEN)
        request.addfinalizer(freezer.stop)
        return freezer.start().tick

    check_blocking(kv_service, freeze)


@pytest.mark.asyncio
async def test_async(advance, kv_service):
    svc, seen = Service("shop"), []

    @svc.task
    async def remind():
        await asyncio.sleep(0.01)
        await svc.publish("reminders", "sent")

    @svc.subscribe("reminders")
    async def note(text: str):
        seen.append(datetime.now(UTC))

    harness = kv_service(svc)
    async with svc:
        await remind.options(delay=3600).enqueue()
        await harness.arun_until_idle()
    assert seen == [THEN]
"""


@pytest.mark.slow
@pytest.mark.processes
def test_service_test_harness_works_with_time_frozen_by_freezegun_or_time_machine(tmp_path):
    """In another process, since freezing affects every thread."""
    (tmp_path / "test_frozen.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "--timeout=120"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
