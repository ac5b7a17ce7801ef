"""Cron: two schedulers share a schedule, and each run happens on only one of them.

    python -m examples.cron

It prints::

    report 1 sent
    report 2 sent
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Client, Cron, Fire


async def main(kv: Client) -> None:
    """Run a job every second, and stop after two runs."""
    # The schedule is an interval in seconds, or an expression such as "0 3 * * mon-fri".
    schedulers = [Cron(kv, "examples-report", 1) for _ in range(2)]
    unsent = [1, 2]

    async def report(fire: Fire) -> None:
        if unsent:
            print(f"report {unsent.pop(0)} sent")
        if not unsent:
            for cron in schedulers:
                cron.stop()

    await asyncio.gather(*(cron.run(report, timeout=60) for cron in schedulers))


if __name__ == "__main__":
    run(main)
