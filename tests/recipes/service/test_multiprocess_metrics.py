"""The files of ``prometheus_client``'s multiprocess mode. The ``frameworks`` campaign runs the real servers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.platforms import needs_signals
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_signals]

PRELUDE = """
import os, shutil, signal, time
from prometheus_client import CollectorRegistry
from recipes import Service
from recipes._runtime import instruments
from recipes.service.monitoring import metrics
from recipes.service.monitoring import multiprocess_metrics

multiprocess_metrics.POLL_SECONDS = 0.01
svc = Service("shop", endpoints="127.0.0.1:1")

def files(registry=None):
    from prometheus_client.multiprocess import MultiProcessCollector
    return MultiProcessCollector(registry)

def begin_writing_gauges():
    metrics.begin_writing_gauges(os.environ["PROMETHEUS_MULTIPROC_DIR"], os.getpid())

def values(name, collector=None):
    families = (collector or files()).collect()
    return [sample.value for family in families for sample in family.samples if sample.name == name]

def wait_for(name, expected):
    while values(name) != expected:
        time.sleep(0.01)
"""

WAITS = "recipes_lock_wait_seconds_count"


def run(directory: Path, program: str) -> str:
    environment = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(directory)}
    command = [sys.executable, "-c", PRELUDE + program]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_counts_of_a_killed_child_stay_and_its_gauges_vanish(tmp_path: Path) -> None:
    program = f"""
instruments.instruments().lock_wait.record(1, {{"kind": "lock"}})
if not (child := os.fork()):
    instruments.instruments().lock_wait.record(1, {{"kind": "lock"}})
    instruments.instruments().lock_wait.record(1, {{"kind": "lock", "error.type": "OSError"}})
    instruments.instruments().failed_publishes.add(2)
    instruments.report_candidacy(svc, "planner", lambda: True)
    begin_writing_gauges()
    time.sleep({SECONDS_MAX})
    os._exit(0)
wait_for("recipes_leader", [1])
os.kill(child, signal.SIGKILL)
os.wait()
begin_writing_gauges()
wait_for("recipes_leader", [])
assert sorted(values("{WAITS}")) == [1, 2]
assert values("recipes_publishes_failed_total") == [2]

instruments.report_candidacy(svc, "planner", lambda: True)
wait_for("recipes_leader", [1])
instruments.forget_candidacy(svc)
wait_for("recipes_leader", [0])
"""
    assert run(tmp_path, program) == ""


def test_registry_omits_the_metrics_that_a_multiprocess_collector_serves(tmp_path: Path) -> None:
    program = f"""
instruments.instruments().lock_wait.record(1, {{}})
begin_writing_gauges()
assert values("{WAITS}", svc.metrics()) == [1]

beside = CollectorRegistry(auto_describe=True)
files(beside)
beside.register(svc.metrics())
assert values("{WAITS}", beside) == [1]
around = svc.metrics()
files(around)
assert values("{WAITS}", around) == [1]
assert values("{WAITS}", svc.metrics()) == []
assert values("{WAITS}", metrics.Collector(metrics.collect)) == [1]
"""
    assert run(tmp_path, program) == ""


def test_gauges_are_polled_with_a_delay(tmp_path: Path) -> None:
    program = """
events = []
def read():
    events.append("read")
    if len(events) > 2:
        raise SystemExit(events != ["read", 0.01, "read"])
    return []
time.sleep = events.append
multiprocess_metrics.poll_gauges(os.environ["PROMETHEUS_MULTIPROC_DIR"], read)
"""
    assert run(tmp_path, program) == ""


def test_directory_that_does_not_exist_is_ignored(tmp_path: Path) -> None:
    program = """
import prometheus_client.multiprocess
assert instruments.instruments() is None
assert values("recipes_sessions_lost_total", svc.metrics()) == [0]
"""
    assert run(tmp_path / "missing", program) == ""


def test_file_that_cannot_be_written_is_reported_once_and_fails_no_call(tmp_path: Path) -> None:
    program = f"""
shutil.rmtree(os.environ["PROMETHEUS_MULTIPROC_DIR"])
for _ in range(2):
    instruments.instruments().lock_wait.record(1, {{}})
assert values("{WAITS}", svc.metrics()) == [2]
"""
    assert run(tmp_path, program).count("no longer writes its metrics") == 1
