"""Holders that are stopped beyond their TTL: ``python -m tests.recipes.paused --rounds 1000``.

A process takes many locks (of all kinds) and keeps writing under their guards. It is stopped at any moment (SIGSTOP),
its leases run out, others take over, and it is continued. It must be told that it lost each of them, and no write of
its may be accepted after the loss, not even those that it tries against better knowledge. A checker judges by the
store's history (:mod:`tests.recipes.exclusion_checker`).

Some holders write without a guard, to show that the danger is real: their late writes are accepted.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import signal
import sys
import time
from dataclasses import dataclass, field
from typing import Any

from recipes import Client, Put, Session, SessionLostError
from recipes.locks.fencing import Held
from recipes.testing import EmbeddedNode
from tests.campaigns.faults.checker import HistoryError
from tests.campaigns.summary import print_summary
from tests.recipes.exclusion_checker import MAKERS, checking
from tests.support.etcd import GenuineEtcd, newest

KINDS = ["lock", "election", "write", "semaphore1"]
UNGUARDED_EVERY = 25
"""One holder in so many writes without a guard."""

HOLDERS_MAX = 250
"""Holders in one process: they lose their leases together, so many rounds take little longer than one."""

SECONDS = 120


@dataclass
class Summary:
    """What happened.

    Attributes:
        rounds: Holders that were stopped, replaced and continued.
        early: Holders that had lost their lease before they were stopped; they do not count as rounds.
        written: Accepted writes of all.
        untold: Names of holders that were not told of their loss.
        stale: Accepted stale writes under a guard.
        unguarded: Holders without a guard.
        unguarded_stale: Accepted stale writes without one.
    """

    rounds: int = 0
    early: int = 0
    written: int = 0
    untold: list[str] = field(default_factory=list)
    stale: list[str] = field(default_factory=list)
    unguarded: int = 0
    unguarded_stale: int = 0

    def check(self) -> None:
        """Raise if a promise was broken.

        Raises:
            HistoryError: it was.
        """
        if self.stale or self.untold:
            raise HistoryError(f"{len(self.stale)} stale writes: {self.stale[:3]}; not told: {self.untold[:3]}")

    def __str__(self) -> str:
        return (
            f"{self.rounds} holders stopped beyond their TTL and replaced: {len(self.stale)} stale guarded writes "
            f"accepted, {self.rounds - len(self.untold)} told of their loss ({self.written} writes in all, "
            f"{self.early} lost before the stop); without a guard {self.unguarded_stale} stale writes of "
            f"{self.unguarded} holders were accepted"
        )


def contests(seed: int, count: int) -> list[str]:
    """Return what is contended for: names that begin with the kind."""
    rng = random.Random(seed)
    return [
        f"{rng.choice(KINDS)}-{'bare' if number % UNGUARDED_EVERY == 0 else 'guarded'}-{number}"
        for number in range(count)
    ]


# The child process, which holds the locks and is paused with SIGSTOP.


async def hold(kv: Client, name: str, seed: int, ready: asyncio.Semaphore) -> dict[str, Any]:
    """Take one, write until it is lost, and then once more; answer whether the loss was told."""
    rng = random.Random(f"{seed} {name}")
    held: Held | None = None
    told = False

    async def write() -> None:
        assert held is not None
        guard = [] if "-bare-" in name else [held.guard()]
        await kv.txn(when=guard, then=[Put(f"results/{name}", held.key)])

    make = MAKERS[name.partition("-")[0]]
    # Retry if this process was starved of CPU for so long that its session expired during the acquire.
    while held is None:
        try:
            async with make(kv, f"held/{name}", ttl=rng.randint(2, 4), on_lost=rng.choice(["cancel", "event"])) as held:
                ready.release()
                while not held.lost.is_set():
                    await write()
                    await asyncio.sleep(rng.uniform(0, 0.5))
                told = True
        except SessionLostError:
            told = held is not None
    await write()
    return {"name": name, "token": held.fencing_token, "told": told}


async def holder(endpoint: str, namespace: str, seed: int, count: int) -> None:
    """Hold everything, say so, and in the end say how each one ended."""
    async with Client(endpoint, namespace=namespace, timeout=30) as kv:
        ready = asyncio.Semaphore(0)
        tasks = [asyncio.ensure_future(hold(kv, name, seed, ready)) for name in contests(seed, count)]
        for _ in tasks:
            await ready.acquire()
        print("ready", flush=True)
        for report in await asyncio.gather(*tasks):
            print(json.dumps(report), flush=True)


# The parent process, which pauses the child and takes over its locks.


async def batch(endpoint: str, namespace: str, seed: int, count: int, summary: Summary) -> None:
    """Stop one process with many holders."""
    names = contests(seed, count)
    async with (
        Client(endpoint, namespace=namespace, timeout=30) as kv,
        asyncio.timeout(SECONDS),
        checking(kv) as checker,
        Session(kv, ttl=60) as session,
    ):
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", __name__ if __name__ != "__main__" else "tests.recipes.paused"),
            *("--hold", endpoint, namespace, str(seed), str(count)),
            stdout=asyncio.subprocess.PIPE,
        )
        assert process.stdout is not None
        try:
            assert await process.stdout.readline() == b"ready\n"
            places = [
                MAKERS[name.partition("-")[0]](kv, f"held/{name}", session=session, on_lost="event") for name in names
            ]
            takers = [asyncio.ensure_future(place.__aenter__()) for place in places]
            # Pause the child at a random moment. The test does not depend on this delay.
            await asyncio.sleep(random.Random(seed).uniform(0, 0.5))
            early = {name for name, taker in zip(names, takers, strict=True) if taker.done()}
            process.send_signal(signal.SIGSTOP)
            tokens = {name: (await taker).fencing_token for name, taker in zip(names, takers, strict=True)}
            process.send_signal(signal.SIGCONT)
            reports = [json.loads(await process.stdout.readline()) for _ in names]
            await process.wait()
            for place in places:
                await place.__aexit__(None, None, None)
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
    for report in reports:
        name = report["name"]
        assert tokens[name] > report["token"], name
        if name in early:
            summary.early += 1
        else:
            summary.rounds += 1
        if not report["told"]:
            summary.untold.append(name)
    summary.written += checker.accepted
    summary.unguarded += sum("-bare-" in name for name in names)
    summary.unguarded_stale += sum("-bare-" in line for line in checker.stale)
    summary.stale += [line for line in checker.stale if "-bare-" not in line]


async def campaign(endpoint: str, namespace: str, rounds: int, seed: int) -> Summary:
    """Stop holders until there were so many rounds."""
    summary = Summary()
    while summary.rounds < rounds:
        count = min(HOLDERS_MAX, rounds - summary.rounds)
        await batch(endpoint, f"{namespace}{seed}/", seed, count, summary)
        seed += 1
    return summary


def main() -> None:
    """Run the campaign, or be the process that is stopped."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--server", choices=["kvserver", "etcd"], default="kvserver")
    parser.add_argument("--hold", nargs=4, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.hold:
        endpoint, namespace, seed, count = arguments.hold
        asyncio.run(holder(endpoint, namespace, int(seed), int(count)))
        return
    began = time.monotonic()
    is_ours = arguments.server == "kvserver"
    with EmbeddedNode() if is_ours else GenuineEtcd(release=newest(), args=["--unsafe-no-fsync"]) as server:
        summary = asyncio.run(campaign(server.endpoint, "paused/", arguments.rounds, arguments.seed))
    print(f"{arguments.server}, seed {arguments.seed}, {time.monotonic() - began:.0f} s: {summary}")
    print_summary(
        f"{summary.rounds} holders paused and replaced; {len(summary.stale)} stale writes accepted with a guard, "
        f"and {summary.unguarded_stale} from the {summary.unguarded} holders without one"
    )
    summary.check()


if __name__ == "__main__":
    main()
