"""Cron: two processes keep the same timetable, and each time falls to one of them.

    python -m examples.cron --endpoints 127.0.0.1:2379

It prints::

    the job ran at 2 different times, though 2 processes wait for them
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Client, Cron, Fire


async def main(kv: Client) -> None:
    """Run something every second, in two processes, until it has run twice."""
    times = []
    # Every second; or "0 3 * * mon-fri".
    processes = [Cron(kv, "examples-report", 1) for _ in range(2)]

    async def report(fire: Fire) -> None:
        times.append(fire.time)
        if len(times) == 2:
            for cron in processes:
                cron.stop()

    await asyncio.gather(*(cron.run(report) for cron in processes))
    print(
        f"the job ran at {len(set(times[:2]))} different times, "
        f"though {len(processes)} processes wait for them"
    )


if __name__ == "__main__":
    run(main)
