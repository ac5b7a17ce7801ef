"""Is a program with all its children gone before the next holder of its lock begins?

    python -m tests.recipes.ctl.process.trials [--trials 100] [--at-once 20] [--ttl 2] [--etcd]

In each trial ``kvctl lock`` is cut off, paused or killed at a random moment. Its program and three children (a plain
one, one in a session of its own, a daemon) ignore SIGTERM and share a file lock, which the next holder must find free.
"""

from __future__ import annotations

import argparse
import asyncio
import fcntl
import os
import random
import signal
import sys
import tempfile
import time
from contextlib import AsyncExitStack

from recipes import Client, Lock
from recipes.testing import FaultProxy
from tests.campaigns.summary import print_summary
from tests.recipes.ctl.process.launching import end_of, kvctl, line_of
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess

FAULTS = ("cut off", "paused", "killed")

# Each cat ends when the trial closes kvctl's input.
PROGRAM = """trap "" TERM HUP; exec 8<&0 9>"$0"; flock 9
cat <&8 & setsid cat <&8 & (setsid cat <&8 &)
echo ready; wait"""


async def trial(endpoint: str, fault: str, ttl: int, starting: asyncio.Lock, *flags: str) -> float | None:
    """Return for how many seconds all processes were gone when the next holder began; None if one was still there."""
    async with AsyncExitStack() as stack:
        file = stack.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115
        proxy = await stack.enter_async_context(FaultProxy(endpoint))
        kv = await stack.enter_async_context(Client(endpoint, timeout=30))
        async with starting:
            words = ("lock", file.name, f"--ttl={ttl}", *flags, "--", "sh", "-c", PROGRAM, file.name)
            holder = await stack.enter_async_context(kvctl(proxy.endpoint, *words))
            await line_of(holder)

        def is_free() -> bool:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            return True

        async def freed_at() -> float:
            while not is_free():  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            return time.monotonic()

        await asyncio.sleep(random.uniform(0, ttl / 2))
        if fault == "cut off":
            proxy.freeze()
        else:
            os.kill(holder.pid, signal.SIGSTOP if fault == "paused" else signal.SIGKILL)
        freed = asyncio.create_task(freed_at())
        stack.callback(freed.cancel)
        async with Lock(kv, file.name, ttl=60):
            if not is_free():
                return None
            margin = time.monotonic() - await freed
        if fault != "killed":
            proxy.restore()
            if fault == "paused":
                holder.send_signal(signal.SIGCONT)
            code, _, said = await end_of(holder)
            assert (code, "the lock was lost" in said) == (1, True), said
        return margin


async def campaign(endpoint: str, trials: int, at_once: int, ttl: int) -> int:
    """Print what the trials found, and return the number of overlaps."""
    room, starting = asyncio.Semaphore(at_once), asyncio.Lock()

    async def one(number: int) -> float | None:
        async with room:
            return await trial(endpoint, FAULTS[number % len(FAULTS)], ttl, starting)

    results = await asyncio.gather(*map(one, range(trials)))
    for place, fault in enumerate(FAULTS):
        margins = results[place :: len(FAULTS)]
        least = min((margin for margin in margins if margin is not None), default=0)
        print(f"{fault}: {len(margins)} trials, {margins.count(None)} overlaps, least margin {least:.2f} s")
    print_summary(f"{len(results)} trials; {results.count(None)} overlaps")
    return results.count(None)


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=100)
    parser.add_argument("--at-once", type=int, default=20)
    parser.add_argument("--ttl", type=int, default=2)
    parser.add_argument("--etcd", action="store_true", help="on genuine etcd")
    options = parser.parse_args()
    with GenuineEtcd(release=newest()) if options.etcd else NodeProcess() as server:
        return asyncio.run(campaign(server.endpoint, options.trials, options.at_once, options.ttl)) > 0


if __name__ == "__main__":
    sys.exit(main())
