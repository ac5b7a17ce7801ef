"""A job runner with failover: the leader runs the jobs, and its writes are fenced.

``runner`` is the application. ``main`` starts two of them, and simulates a long pause of the first
in the middle of a job. ::

    python -m examples.jobrunner

It prints::

    north runs report-1
    north runs report-2
    north pauses and loses its lease
    south runs report-2
    south runs report-3
    north resumes; its result for report-2 is rejected
    report-1 was written by north
    report-2 was written by south
    report-3 was written by south
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from examples.running import run
from recipes import Client, Election, Leadership, Put, Version
from recipes.testing import expire_session

JOBS = ("report-1", "report-2", "report-3")

Work = Callable[[str, str, Leadership], Awaitable[None]]
"""Runs one job, given the runner's name, the job and the leadership."""


async def runner(kv: Client, name: str, work: Work) -> None:
    """Become the leader, and run the remaining jobs."""
    async with Election(kv, "runner", ttl=10, on_lost="event").lead(name) as leadership:
        for job in JOBS:
            if await kv.get(f"results/{job}"):
                continue  # completed by an earlier leader
            await work(name, job, leadership)
            # Only the leader's result counts, and only the first.
            written = await kv.txn(
                when=[leadership.guard(), Version(f"results/{job}") == 0],
                then=[Put(f"results/{job}", name)],
            )
            if not written:
                print(f"{name} resumes; its result for {job} is rejected")
                return


async def main(kv: Client) -> None:
    """Start two runners, and pause the first in the middle of its second job."""
    kv = kv.namespaced("examples/jobrunner/")
    await kv.delete("results/", prefix=True)  # reset after an earlier run
    resumed = asyncio.Event()

    async def work(name: str, job: str, leadership: Leadership) -> None:
        print(f"{name} runs {job}")
        if (name, job) == ("north", "report-2"):
            print("north pauses and loses its lease")
            await expire_session(leadership.session)  # as after 10 s without a renewal
            await resumed.wait()

    async with kv.watch("results/", prefix=True) as results, asyncio.TaskGroup() as runners:
        runners.create_task(runner(kv, "north", work))
        while (await results.next()).key != "results/report-1":
            pass
        runners.create_task(runner(kv, "south", work))
        while (await results.next()).key != "results/report-3":
            pass
        resumed.set()
    for item in await kv.range("results/", prefix=True):
        print(f"{item.key.removeprefix('results/')} was written by {item.text}")


if __name__ == "__main__":
    run(main)
