"""``python -m tests.bench.workloads.member_cpu [COMMIT]``: each member's CPU time per lock, publish and claim.

One caller works through a follower of three members. The servers of this checkout and of a commit, by default the last
release, take turns under this checkout's library. Needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

from recipes import Client, Job, Lock, Queue, Topic
from tests.bench.markdown import number, table
from tests.bench.servers import PROGRAMS, BenchCluster
from tests.bench.workloads.programs import VALUE
from tests.released.checkout import LATEST, ROOT, checkout

OPERATIONS = 100


async def lock(kv: Client) -> None:
    for _ in range(OPERATIONS):
        async with Lock(kv, "lock"):
            pass


async def publish(kv: Client) -> None:
    topic = Topic(kv, "events")
    for _ in range(OPERATIONS):
        await topic.publish(VALUE)


async def claim(kv: Client) -> None:
    """Drain the queue with a worker, which claims jobs in batches. Its start and stop count too."""
    handled = asyncio.Semaphore(0)

    async def handle(job: Job) -> None:
        handled.release()

    async with asyncio.TaskGroup() as tasks:
        worker = tasks.create_task(Queue(kv, "jobs").run(handle))
        for _ in range(OPERATIONS):
            await handled.acquire()
        worker.cancel()


ROWS = {"lock and release": lock, "publish": publish, "claim and acknowledge": claim}


def cpu_microseconds(pid: int) -> float:
    """Return the CPU time of a process's threads. The scheduler's statistics are finer than clock ticks."""
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1000


async def measure(cluster: BenchCluster, row: str) -> list[float]:
    """Return the microseconds per operation of the leader, the caller's follower and the other follower."""
    pids = sorted(cluster.pids, key=lambda pid: pid != cluster.process.pid)
    async with Client(cluster.urls[1]) as kv:
        if ROWS[row] is claim:
            await Queue(kv, "jobs").put_many([VALUE] * OPERATIONS)
        await kv.put("start", VALUE)  # Every member applies the jobs before this write.
        before = {pid: cpu_microseconds(pid) for pid in pids}
        await ROWS[row](kv)
        return [(cpu_microseconds(pid) - before[pid]) / OPERATIONS for pid in pids]


def main() -> None:
    """Compare and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.workloads.member_cpu", description=__doc__)
    parser.add_argument("old", nargs="?", default=LATEST, help="the other commit; the last release by default")
    parser.add_argument("--rounds", type=int, default=9, help="runs of each row on each cluster")
    options = parser.parse_args()
    runs = defaultdict(list)
    with ExitStack() as stack:
        clusters = []
        for name, code in {"this checkout": ROOT, options.old: checkout(options.old)}.items():
            PROGRAMS[name] = ("env", f"PYTHONPATH={code}", sys.executable, "-P", "-m", "kvserver")
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir="/var/tmp"))
            clusters.append(stack.enter_context(closing(BenchCluster(name, Path(directory), 3))))
        for row in list(ROWS) * options.rounds:
            for cluster in clusters:
                runs[row, cluster.kind].append(asyncio.run(measure(cluster, row)))
    lines = [[*labels, *(number(median(member)) for member in zip(*runs[labels], strict=True))] for labels in runs]
    print(table(["CPU time per operation (µs)", "server", "leader", "caller's follower", "other follower"], lines))


if __name__ == "__main__":
    main()
