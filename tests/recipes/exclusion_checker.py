"""Judges, from the store's own history, whether everybody who wrote held what protects the write.

Contenders take their places below ``held/<contest>/``, and write ``results/<contest>`` with the name of their key as
the value. The checker replays all events and works out by itself whose turn it was at each revision, from the rule that
the contest's name begins with: ``lock``, ``election``, ``rwlock`` or ``semaphore2`` (with two permits). A write by
anybody else is stale.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from recipes import Client, Election, Lock, RWLock, Semaphore, WatchEvent
from tests.campaigns.faults.checker import HistoryError

SECONDS = 60

MAKERS: dict[str, Callable[..., Any]] = {
    "lock": Lock,
    "election": lambda kv, name, **options: Election(kv, name, **options).lead(),
    "write": lambda kv, name, **options: RWLock(kv, name, **options).write_lock(),
    "read": lambda kv, name, **options: RWLock(kv, name, **options).read_lock(),
    "semaphore1": lambda kv, name, **options: Semaphore(kv, name, 1, **options),
    "semaphore2": lambda kv, name, **options: Semaphore(kv, name, 2, **options),
}
"""How to make what is contended for; all are used with ``async with``."""


def in_turn(contest: str, key: str, queue: dict[str, int]) -> bool:
    """Return whether a key holds, given the create revisions of all keys of its contest."""
    if key not in queue:
        return False
    before = [other for other, created in queue.items() if created < queue[key]]
    if "/read/" in key:
        before = [other for other in before if "/write/" in other]
    permits = int(contest[len("semaphore") :].partition("-")[0]) if contest.startswith("semaphore") else 1
    return len(before) < permits


class ExclusionChecker:
    """Sees every event once, in order.

    Attributes:
        revision: The revision of the last event it has seen.
        accepted: How many writes it has seen.
        stale: Those by somebody whose turn it was not, as text.
    """

    def __init__(self) -> None:
        self._queues: dict[str, dict[str, int]] = defaultdict(dict)
        self.revision = 0
        self.accepted = 0
        self.stale: list[str] = []

    def see(self, event: WatchEvent) -> None:
        """Take note of an event, and judge it if it is a result."""
        self.revision = event.revision
        area, _, rest = event.key.partition("/")
        contest = rest.partition("/")[0]
        queue = self._queues[contest]
        if area == "held" and not event.key.endswith("/size"):
            if event.is_delete:
                queue.pop(event.key, None)
            else:
                queue[event.key] = event.item.create_revision
        elif area == "results" and event.is_put:
            self.accepted += 1
            if not in_turn(contest, event.text, queue):
                holders = [key for key in queue if in_turn(contest, key, queue)]
                self.stale.append(f"revision {event.revision}: {event.text} wrote, but {holders or 'nobody'} held")

    def check(self) -> None:
        """Raise if there were stale writes.

        Raises:
            HistoryError: there were.
        """
        if self.stale:
            raise HistoryError(f"{len(self.stale)} stale writes were accepted, the first at {self.stale[0]}")


@asynccontextmanager
async def checking(kv: Client) -> AsyncIterator[ExclusionChecker]:
    """Have a checker see everything that happens in a client's namespace meanwhile; it is complete at the end."""
    checker = ExclusionChecker()

    async def follow() -> None:
        async with kv.watch("", prefix=True, start_revision=start) as events:
            async for event in events:
                if event.key == "end":
                    return
                checker.see(event)

    start = (await kv.range("end")).revision + 1
    following = asyncio.ensure_future(follow())
    try:
        yield checker
        await kv.put("end", "")
        await asyncio.wait_for(following, SECONDS)
    finally:
        following.cancel()
        await asyncio.wait({following})
