"""``python -m tests.bench.diagnosis``: what kvctl's diagnostic commands cost beside a large backlog. Needs Linux.

No worker runs, so all jobs and messages of the service below are waiting. Each command is a new process.
"""

from __future__ import annotations

import asyncio
import os
import resource
import subprocess
import sys
import time
from typing import NamedTuple

from recipes import Client, Queue, Service, Topic
from tests.support.processes import NodeProcess

COMMANDS = [
    "problems",
    "plan tests.bench.diagnosis:svc",
]
"""The arguments of each command."""

SIZES = (10_000, 100_000)
BATCH = 50
MEMORY_RATIO_MAX = 2.0

# On Linux, the ru_maxrss of a child is at least that of its parent, so the child reads its own peak.
MEASURED_KVCTL = """
import os, sys
from recipes.ctl.cli import main

code = main(sys.argv[1:], sys.stdin.buffer, sys.stdout.buffer, sys.stderr.buffer, os.environ)
with open("/proc/self/status") as status:
    print(status.read().partition("VmHWM:")[2].split()[0])
sys.exit(code)
"""

svc = Service("bench")


@svc.task
async def mail(order: int) -> None: ...


@svc.subscribe("orders")
async def charge(order: int) -> None: ...


class Cost(NamedTuple):
    peak_megabytes: float
    cpu_seconds: float
    wall_seconds: float


async def fill(endpoint: str, numbers: range) -> None:
    """Add a waiting job and a waiting message for each number."""
    async with Client(endpoint, timeout=120) as kv:
        queue = Queue(kv, "bench.mail")
        topic = Topic(kv, "orders")
        if not numbers.start:
            async with topic.consume("bench"):
                pass
        for start in range(0, len(numbers), BATCH):
            batch = numbers[start : start + BATCH]
            jobs = [{"order": number} for number in batch]
            await asyncio.gather(queue.put_many(jobs), topic.publish_many([str(number) for number in batch]))


def measure(endpoint: str, command: str) -> Cost:
    """Run a command, and print its output, which shows that it has seen the backlog."""
    environment = os.environ | {"KVCTL_ENDPOINTS": endpoint, "KVCTL_COMMAND_TIMEOUT": "120s"}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    began = time.monotonic()
    arguments = [sys.executable, "-c", MEASURED_KVCTL, *command.split()]
    *output, kilobytes = subprocess.check_output(arguments, env=environment, text=True).splitlines()
    wall_seconds = time.monotonic() - began
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(*output, sep="\n", file=sys.stderr)
    cpu_seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return Cost(int(kilobytes) * 1024 / 1e6, cpu_seconds, wall_seconds)


def main() -> int:
    costs: dict[str, list[Cost]] = {command: [] for command in COMMANDS}
    with NodeProcess() as node:
        for stored, size in zip((0, *SIZES), SIZES, strict=False):
            asyncio.run(fill(node.endpoint, range(stored, size)))
            for command in COMMANDS:
                costs[command].append(measure(node.endpoint, command))
    print("| command | jobs, and messages | peak memory | CPU time | wall time |\n|---|--:|--:|--:|--:|")
    for command, measured in costs.items():
        for size, (megabytes, cpu, wall) in zip(SIZES, measured, strict=True):
            print(f"| kvctl {command} | {size:,} | {megabytes:.1f} MB | {cpu:.2f} s | {wall:.2f} s |")
    if all(large.peak_megabytes <= MEMORY_RATIO_MAX * small.peak_megabytes for small, large in costs.values()):
        return 0
    print(f"missed the target: at most {MEMORY_RATIO_MAX:g} times the memory", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
