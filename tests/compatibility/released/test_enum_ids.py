"""Jobs whose id is a member of a ``(str, Enum)`` class, from the previous release and from 0.12.0."""

from __future__ import annotations

import os
import subprocess
import sys
from enum import Enum
from queue import SimpleQueue

import pytest

from recipes.sync import Service
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import LATEST, V0_12, checkout
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]

Jobs = Enum("Jobs", {"OLD": "old", "NEW": "new"}, type=str)

PROGRAM = """
import sys
from enum import Enum
from queue import SimpleQueue
from recipes.sync import Service

Jobs = Enum("Jobs", {"OLD": "old", "NEW": "new"}, type=str)
svc = Service("shop", endpoints=sys.argv[1])
runs = SimpleQueue()
task = svc.task(name="report", timeout=60)(lambda text: runs.put(text))
for line in sys.stdin:
    print(eval(line), flush=True)
svc.stop()
"""


@pytest.fixture
def endpoint():
    with EmbeddedNode() as node:
        yield node.endpoint


@pytest.fixture
def old(endpoint, request):
    """Return a function that evaluates an expression in a process of an earlier release."""
    command = [sys.executable, "-P", "-c", PROGRAM, endpoint]
    environment = {**os.environ, "PYTHONPATH": str(checkout(getattr(request, "param", LATEST)))}
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:

        def evaluate(expression: str) -> str:
            print(expression, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield evaluate
    assert process.returncode == 0


@pytest.fixture
def svc(endpoint):
    return Service("shop", endpoints=endpoint)


@pytest.mark.parametrize("worker", ["old", "new"])
def test_each_release_recognises_the_jobs_of_the_other(old, svc, worker):
    runs = SimpleQueue()
    task = svc.task(name="report", timeout=60)(lambda text: runs.put(text))

    def next_run() -> str:
        return old(f"runs.get(timeout={SECONDS_MAX})") if worker == "old" else runs.get(timeout=SECONDS_MAX)

    old("task.options(id=Jobs.OLD).enqueue('first')")
    task.options(id=Jobs.OLD).enqueue("first")
    task.options(id=Jobs.NEW).enqueue("second")
    old("task.options(id=Jobs.NEW).enqueue('second')")
    assert task.stats().queued == 2
    assert (task.status(Jobs.OLD).state, old("task.status(Jobs.NEW).state")) == ("queued", "queued")

    try:
        if worker == "old":
            old("svc.start()")
        else:
            svc.start()
        assert [next_run(), next_run()] == ["first", "second"]
        for member in Jobs:
            until(lambda member=member: task.status(member) is None)
            task.options(id=member).enqueue("again")
            assert next_run() == "again"
    finally:
        svc.stop()


@pytest.mark.parametrize("old", [V0_12, LATEST], indirect=True)
def test_job_of_the_old_release_can_be_cancelled_and_enqueued_again(old, svc):
    task = svc.task(name="report", timeout=60)(lambda text: None)
    old("task.options(id=Jobs.OLD, delay=600).enqueue('first')")
    assert task.cancel(Jobs.OLD)
    assert task.stats().delayed == 0
    task.options(id=Jobs.OLD, delay=600).enqueue("second")
    assert task.stats().delayed == 1
