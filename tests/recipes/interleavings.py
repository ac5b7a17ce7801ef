"""Contenders that do everything at random, and a checker: ``python -m tests.recipes.interleavings --seeds 100``.

Several clients acquire, try, wait with a deadline, give up, are cancelled, lose their leases, their keys and their
connections, and write under the protection of what they hold, also after they have lost it. No write may be accepted
from anybody whose turn it was not (:mod:`tests.recipes.exclusion_checker`), and everybody has to come to an end. With
``--server cluster`` three members serve them, of which the leader is killed, paused or cut off all the time.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any
from unittest.mock import patch

from recipes import (
    AcquireTimeoutError,
    Client,
    CompactedError,
    LeaseNotFoundError,
    OutcomeUnknownError,
    Put,
    Session,
    SessionLostError,
)
from recipes._runtime.event_loops import background_cleanup
from recipes.locks.fencing import Held
from recipes.testing import EmbeddedCluster, EmbeddedNode, drop_connection
from tests.recipes.exclusion_checker import MAKERS, ExclusionChecker, checking
from tests.support.etcd import GenuineEtcd, newest

CONTESTS = {"lock": ["lock"], "semaphore2": ["semaphore2"], "rwlock": ["read", "write"], "election": ["election"]}
"""The kinds of contenders in each contest."""

EXPECTED = (AcquireTimeoutError, SessionLostError, OutcomeUnknownError)
"""How an act may end when it is disturbed."""

CLIENTS = 4
ACTS = 12
SECONDS = 120


class Contestant:
    """One client, and what it does by chance."""

    def __init__(self, kv: Client, other: Client, checker: ExclusionChecker, contest: str, seed: str) -> None:
        self._checker = checker
        self._kv = kv
        self._other = other
        self._contest = contest
        self._rng = random.Random(seed)
        self._session: Session | None = None

    async def run(self) -> None:
        """Do everything there is to do, and leave nothing behind."""
        for _ in range(ACTS):
            act = asyncio.ensure_future(self._act())
            if self._rng.random() < 0.2:
                await self._idle()
                act.cancel()
            await asyncio.wait({act})
            error = None if act.cancelled() else act.exception()
            if error is not None and not isinstance(error, EXPECTED):
                raise error
            if self._rng.random() < 0.2:
                drop_connection(self._kv)
            if self._rng.random() < 0.1:
                await self._compact()
        if self._session is not None:
            await self._session.close()

    async def _act(self) -> None:
        rng = self._rng
        options: dict[str, Any] = {"ttl": 60, "on_lost": rng.choice(["cancel", "event"])}
        if rng.random() < 0.5:
            if self._session is None or self._session.lost.is_set():
                self._session = await Session(self._kv, ttl=60).open()
            options["session"] = self._session
        kind = rng.choice(CONTESTS[self._contest])
        if kind != "election" and rng.random() < 0.3:
            options["timeout"] = rng.uniform(0.001, 0.03)
        place = MAKERS[kind](self._kv, f"held/{self._contest}", **options)
        if kind != "election" and rng.random() < 0.2:
            held = await place.try_acquire()
            if held is not None:
                try:
                    await self._use(held)
                finally:
                    await place.release()
            return
        async with place as held:
            await self._use(held)

    async def _use(self, held: Held) -> None:
        rng = self._rng
        for _ in range(rng.randint(0, 3)):
            await self._write(held)
            await self._idle()
        fate = rng.random()
        try:
            if fate < 0.15:
                await self._other.revoke_lease(held.session)
            elif fate < 0.3:
                await self._other.delete(held.key)
        except LeaseNotFoundError:
            # The session has already ended.
            pass
        # Write once more, since the holder may not have noticed the loss yet.
        await self._write(held)

    async def _write(self, held: Held) -> None:
        await self._kv.txn(when=[held.guard()], then=[Put(f"results/{self._contest}", held.key)])

    async def _compact(self) -> None:
        """Forget history, but none that the checker has not seen."""
        try:
            await self._other.compact(self._checker.revision)
        except (CompactedError, OutcomeUnknownError):
            # Another task has already compacted this revision, or the request's outcome is unknown. Neither matters
            # here.
            pass

    async def _idle(self) -> None:
        for _ in range(self._rng.randint(0, 3)):
            await self._other.get("a round trip")


async def contest(
    endpoints: str | Sequence[str],
    namespace: str,
    name: str,
    seed: int,
    *,
    disturb: Callable[[], Awaitable[None]] | None = None,
    tasks: int = 1,
) -> ExclusionChecker:
    """Play one contest.

    Args:
        endpoints: The servers.
        namespace: Where; nobody else may use it.
        name: One of ``CONTESTS``.
        seed: Determines what everybody tries to do.
        disturb: What else happens meanwhile.
        tasks: How many contend in each client.

    Raises:
        HistoryError: a stale write was accepted.
        TimeoutError: somebody waits for ever.
    """
    async with Client(endpoints, namespace=namespace, timeout=60) as observer:
        clients = [Client(endpoints, namespace=namespace, timeout=30) for _ in range(CLIENTS)]
        try:
            async with checking(observer) as checker, asyncio.timeout(SECONDS):
                runs = [
                    Contestant(kv, observer, checker, name, f"{seed} {n}").run() for n, kv in enumerate(clients * tasks)
                ]
                await asyncio.gather(*runs, *([] if disturb is None else [disturb()]))
        finally:
            # Give the cleanup plenty of time, because the test checks what is left and not how long closing takes.
            with patch.object(background_cleanup, "CLOSE_SECONDS_MAX", 30):
                for kv in clients:
                    await kv.close()
        left = [item.key for item in await observer.range("held/", prefix=True) if not item.key.endswith("/size")]
        assert left == [], f"{name}, seed {seed}: keys are left: {left}"
    checker.check()
    return checker


async def lose_the_leader(cluster: EmbeddedCluster, rng: random.Random) -> None:
    """Kill, pause or cut off the leader, and bring it back when another leads."""
    leader = await asyncio.to_thread(cluster.leader)
    fault = rng.choice([leader.kill, leader.pause, lambda: cluster.partition(leader)])
    await asyncio.to_thread(fault)
    await asyncio.to_thread(cluster.leader)
    await asyncio.to_thread(cluster.restore)


async def campaign(
    endpoints: str | Sequence[str], seeds: Iterable[int], cluster: EmbeddedCluster | None = None, tasks: int = 1
) -> int:
    """Play all contests of some seeds; answer how many writes were accepted."""
    writes = 0
    for seed in seeds:
        rng = random.Random(seed)
        disturb = None if cluster is None else lambda rng=rng: lose_the_leader(cluster, rng)
        for name in CONTESTS:
            writes += (await contest(endpoints, f"{name}-{seed}/", name, seed, disturb=disturb, tasks=tasks)).accepted
    return writes


def main() -> None:
    """Play the contests of many seeds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--server", choices=["kvserver", "etcd", "cluster"], default="kvserver")
    parser.add_argument("--tasks", type=int, default=1, help="contenders in each client; many count together")
    arguments = parser.parse_args()
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    began = time.monotonic()
    if arguments.server == "cluster":
        with EmbeddedCluster(3) as cluster:
            writes = asyncio.run(campaign(cluster.endpoints, seeds, cluster, arguments.tasks))
    else:
        with (
            EmbeddedNode()
            if arguments.server == "kvserver"
            else GenuineEtcd(release=newest(), args=["--unsafe-no-fsync"]) as server
        ):
            writes = asyncio.run(campaign(server.endpoint, seeds, tasks=arguments.tasks))
    print(
        f"{arguments.server}, {time.monotonic() - began:.0f} s: {len(seeds)} seeds, {len(CONTESTS)} contests each, "
        f"{writes} guarded writes accepted, none was stale"
    )


if __name__ == "__main__":
    main()
