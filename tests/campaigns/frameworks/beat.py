"""Three Celery beat processes are killed in turn, before, during and after cluster outages."""

from __future__ import annotations

import shutil
import subprocess
import time
from collections import Counter
from itertools import cycle

from tests.campaigns.frameworks.apps.celery_app import INTERVAL
from tests.campaigns.frameworks.harness import APPS, Harness
from tests.support.waiting import until


def beat(harness: Harness, rounds: int = 6, *, skew: bool = True) -> str:
    """No scheduled time is sent twice, and sending continues. With ``skew``, one process's clock is a day ahead."""
    began = time.monotonic()
    faketime = ["faketime", "-f", "+1d"] if skew and shutil.which("faketime") else []

    def start(place: int) -> subprocess.Popen[bytes]:
        prefix = faketime if place == 1 else []
        return harness.run("celery", f"--app={APPS}.celery_app", "beat", "--loglevel=info", prefix=prefix)

    def wait_until_started() -> None:
        until(lambda: len(harness.entries("started")) == len(harness.programs), "a beat process did not start")

    def has_noticed_outage() -> bool:
        return "until the cluster accepts" in (harness.directory / f"{len(harness.programs) - 1}.log").read_text()

    def replace_next() -> None:
        place = next(places)
        harness.kill(running[place])
        running[place] = start(place)
        wait_until_started()

    running, places = [start(place) for place in range(3)], cycle(range(3))
    harness.node.start()
    wait_until_started()
    for _ in range(rounds):
        harness.wait_for_more("sent", 4)
        replace_next()
        harness.node.kill()
        replace_next()
        until(has_noticed_outage, "the outage was not logged")
        harness.node.start()
        harness.wait_for_more("sent", 4)
        replace_next()
    assert all(program.poll() is None for program in running), "a beat process exited"
    for program in running[:2]:
        harness.kill(program)
    harness.wait_for_more("sent", 4)
    running[2].terminate()
    assert running[2].wait(60) == 0, "SIGTERM did not stop beat cleanly"

    sent = harness.entries("sent")
    times = Counter(tuple(entry.value) for entry in sent)
    intervals = times.pop(("interval", None), 0)
    assert max(times.values()) == 1, f"sent twice: {[each for each, count in times.items() if count > 1]}"
    assert max(scheduled for _, scheduled in times) < time.time() + 5, "sent early, by the wrong clock"
    assert 0 < intervals <= (time.monotonic() - began) / INTERVAL, f"the interval entry was sent {intervals} times"
    return (
        f"{len(sent)} messages from {len({entry.pid for entry in sent})} processes, none twice, across "
        f"{3 * rounds + 2} kills and {rounds} outages; {'one clock a day ahead' if faketime else 'no wrong clock'}"
    )
