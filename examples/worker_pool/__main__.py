"""The manager, or with ``--worker NAME`` one of the workers that it starts."""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys

from examples.worker_pool.worker import POOL, work
from recipes import Client, Work, WorkView
from recipes.testing import EmbeddedNode

WORKERS = ("ada", "bob", "cy")
LIMIT = 400_000
RANGE = 50_000


async def start_worker(endpoints: str, name: str) -> asyncio.subprocess.Process:
    """Start a worker process; cy is set up to crash."""
    command = [
        sys.executable,
        "-m",
        "examples.worker_pool",
        "--endpoints",
        endpoints,
        "--worker",
        name,
    ]
    return await asyncio.create_subprocess_exec(*command, *(["--dies"] if name == "cy" else []))


async def show(view: WorkView) -> None:
    """Print the workers' progress whenever it changes."""
    shown: list[str] = []

    def state() -> list[str]:
        return sorted(
            f"{each.worker} {each.done:4.0%} of {each.note}" for each in view.jobs if each.note
        )

    def has_changed(_: WorkView) -> bool:
        return state() not in ([], shown)

    while True:
        await view.wait_for(has_changed)
        shown = state()
        print("  " + " | ".join(shown))


async def manage(endpoints: str) -> None:
    """Start the workers, submit ranges, monitor them, and sum the results."""
    async with Client(endpoints) as kv, Work(kv, POOL).view() as view:
        pool = Work(kv, POOL)
        processes = [await start_worker(endpoints, name) for name in WORKERS]
        showing = None
        try:
            await view.wait_for(lambda view: set(WORKERS) <= view.workers.keys())
            print("workers:", ", ".join(view.workers))
            showing = asyncio.create_task(show(view))
            ranges = [f"{first}-{first + RANGE}" for first in range(0, LIMIT, RANGE)]
            jobs = [await pool.submit(ranges[0], worker="cy")]
            jobs += [await pool.submit(each) for each in ranges[1:]]

            # Cy's claim expires with its session; then its inbox can be reassigned.
            await view.wait_for(
                lambda view: "cy" not in {*view.workers, *(each.worker for each in view.jobs)}
            )
            print(f"cy crashed; {await pool.reassign('cy')} range reassigned")

            results = [int(await pool.result(job)) for job in jobs]
            print(f"{sum(results)} primes below {LIMIT}")
            for job in jobs:
                await pool.forget(job)
        finally:
            if showing is not None:
                showing.cancel()
            for process in processes:
                if process.returncode is None:
                    process.send_signal(signal.SIGINT)
                await process.wait()


def main() -> None:
    """Run the manager, or a worker."""
    parser = argparse.ArgumentParser(prog="python -m examples.worker_pool", description=__doc__)
    parser.add_argument("--endpoints", help="HOST:PORT list (default: an embedded server)")
    parser.add_argument("--worker", metavar="NAME", help="run as a worker")
    parser.add_argument("--dies", action="store_true", help="as a worker, crash halfway")
    arguments = parser.parse_args()
    try:
        if arguments.worker:
            asyncio.run(work(arguments.endpoints, arguments.worker, arguments.dies))
        elif arguments.endpoints:
            asyncio.run(manage(arguments.endpoints))
        else:
            with EmbeddedNode() as node:
                asyncio.run(manage(node.endpoint))
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
