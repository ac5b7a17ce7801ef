"""Workers of this release and of the previous one share a queue, while some are killed and some stand still.

The store's history is the judge. ``QUEUE_WORKERS_ITEMS=20000 QUEUE_WORKERS_PROCESSES=30`` make a long run of it.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path

import pytest

from recipes import Client, Queue, WatchEvent
from recipes._core.handlers.prefetch_policy import ADAPTIVE_ITEMS_MAX
from tests.compatibility.released.checkout import LATEST, ROOT, checkout
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes, pytest.mark.one_server_suffices]

COMMITS = (None, LATEST, None, LATEST, None, LATEST, LATEST)
"""The release of each process, or None for this one. Further processes repeat the sequence."""

WORKERS = 35
SLOTS = 3
PREFETCH = {"0": 4, "4": 4}
"""By process: one that is killed and one that is not. The third process of this release has the default."""

PROCESSES = int(os.environ.get("QUEUE_WORKERS_PROCESSES", len(COMMITS)))
ITEMS = int(os.environ.get("QUEUE_WORKERS_ITEMS", "600"))
SECONDS = 100

PROGRAM = f"""
import asyncio, sys
from recipes import Client, Put, Queue

async def work(endpoint, name):
    async with Client(endpoint) as kv:
        async def handle(job):
            while not await kv.get("go/" + name):
                await asyncio.sleep(0.3)
            if job.tries == 1 and job.text.endswith("7"):
                await job.nack("once more", delay=0.01)
            else:
                await kv.txn(when=[job.guard()], then=[Put("queues/mail/handled/" + job.id, str(job.fencing_token))])

        options = dict(prefetch={PREFETCH}[name]) if name in {PREFETCH} else dict()
        queue = Queue(kv, "mail", max_tries=100, retry_delay=0)
        await queue.run(handle, concurrency={SLOTS}, ttl=2, owner=name, **options)

async def main():
    await asyncio.gather(*(work(*sys.argv[1:]) for _ in range({WORKERS // PROCESSES})))

asyncio.run(main())
"""


@contextmanager
def workers(packages: Path, endpoint: str, number: int) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-P", "-c", PROGRAM, endpoint, str(number)]
    with subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(packages)}) as process:
        try:
            yield process
        finally:
            process.kill()


class Judge:
    """Follows the keys of the queue."""

    def __init__(self) -> None:
        self.claims: dict[str, WatchEvent] = {}
        self.finished: Counter[str] = Counter()
        self.handlers: set[int] = set()
        self._claimed: Counter[str] = Counter()
        self._handled: set[str] = set()
        self._removed_at: dict[str, int] = {}

    @property
    def busy(self) -> set[int]:
        """The processes that have claims."""
        return {int(claim.text.split()[0]) for claim in self.claims.values()}

    def see(self, event: WatchEvent) -> None:
        kind, item = event.key.split("/")[2], event.key.rpartition("/")[2]
        if kind == "claims" and event.is_put:
            assert item not in self.claims, "one consumer at a time"
            self.claims[item] = event
            self._claimed[item] += 1
            self._handled.discard(item)
            held = sum(claim.item.lease_id == event.item.lease_id for claim in self.claims.values())
            name = event.text.split()[0]
            assert held <= SLOTS + PREFETCH.get(name, ADAPTIVE_ITEMS_MAX)
        elif kind == "claims":
            del self.claims[item]
        elif kind == "handled":
            assert int(event.text) == self.claims[item].revision
            self._handled.add(item)
            self.handlers.add(int(self.claims[item].text.split()[0]))
        elif kind == "tries" and event.is_put:
            assert json.loads(event.value)["tries"] <= self._claimed[item]
        elif kind in ("ready", "delayed") and not event.is_put:
            self._removed_at[item] = event.revision
        elif kind == "tries" and self._removed_at.get(item) == event.revision:
            # The item was removed together with its `tries` key, so it is finished. If only that key is deleted, a
            # worker has merely released a prefetched item.
            assert item in self._handled, "acknowledged by its last consumer, after the work"
            self.finished[item] += 1


@pytest.mark.parametrize("program", ["etcd", "kvserver"])
async def test_queue_workers_of_mixed_releases_finish_each_item_once(program: str) -> None:
    judge = Judge()
    releases = cycle([checkout(commit) if commit else ROOT for commit in COMMITS])
    flags = ["--unsafe-no-fsync"]
    # Use the newest etcd, because 3.5.1 panics when a worker is killed during a read-only txn.
    server = GenuineEtcd(release=newest(), args=flags) if program == "etcd" else NodeProcess(args=flags)
    with server, ExitStack() as stack:
        async with (
            asyncio.timeout(SECONDS),
            Client(server.endpoint, timeout=SECONDS) as kv,
            kv.watch("queues/mail/", prefix=True) as events,
        ):
            queue, ids = Queue(kv, "mail"), []
            for batch in range(ITEMS // 50):
                ids += await queue.put_many([str(number) for number in range(50)], priority=batch % 3)
            fleet = [stack.enter_context(workers(next(releases), server.endpoint, n)) for n in range(PROCESSES)]
            killed, paused, others = set(range(2)), set(range(2, 4)), set(range(4, PROCESSES))
            while len(judge.busy) < PROCESSES:
                judge.see(await events.next())
            for number in range(PROCESSES):
                await kv.put(f"go/{number}", "")
            while len(judge.finished) < ITEMS // 5:
                judge.see(await events.next())
            for number in killed | paused:
                fleet[number].send_signal(signal.SIGKILL if number in killed else signal.SIGSTOP)
            while judge.busy - others:
                judge.see(await events.next())
            for number in paused:
                fleet[number].send_signal(signal.SIGCONT)
            judge.handlers.clear()
            while len(judge.finished) < len(ids):
                judge.see(await events.next())
            # Add items until every worker that was paused has handled one again.
            while not judge.handlers >= paused:
                ids += await queue.put_many(["more"] * 30)
                while len(judge.finished) < len(ids):
                    judge.see(await events.next())
            assert judge.finished == Counter(ids)
            stats = await queue.stats()
            assert (stats.ready, stats.delayed, stats.claimed, stats.dead) == (0, 0, 0, 0)
