"""A member's entry in the leader's queue, at a cost that does not depend on the length of the queue.

The queue is an ordinary election (:mod:`recipes.locks.election`), ordered by create revision. A server must scan the
whole queue to sort it that way, which makes the start of a large fleet quadratic. But to know that it is not among the
first n, a candidate needs just any n older keys, and it cannot get there until one of them is deleted. Its key starts
with the time, so its neighbours in key order are usually such keys, and reading them is cheap. Only if they are not,
as at the front of the queue, does it have the queue sorted. A wrong clock therefore costs time, never correctness.
"""

from __future__ import annotations

import time
from contextlib import suppress

from recipes._base.lifecycle import first_of
from recipes._base.loggers import get_logger
from recipes.client.client import Client
from recipes.client.retry import Retry
from recipes.client.session import Session
from recipes.client.txn import Get
from recipes.errors import CompactedError
from recipes.locks.contender import Contender
from recipes.locks.keys import queue_prefix
from recipes.locks.wait_rules import Exclusive, newest

logger = get_logger("recipes.partitioner")

NEIGHBOURS = 8
"""Keys that a candidate reads to find older ones. Members that join concurrently are slightly out of order."""


class _EnterOnly(Exclusive):
    """A wait rule that reads nothing: :meth:`Candidate.wait_for_place` does the waiting."""

    reads_queue = False

    def before(self, revision: int = 0) -> list[Get]:
        return []


class Candidate(Contender):
    """The key ``<election>/<time hex>-<lease hex>-<unique id>``."""

    def __init__(self, client: Client, election: str, session: Session, member: str) -> None:
        prefix = queue_prefix(election)
        super().__init__(client, election, session, member, _EnterOnly(prefix))
        self.key = prefix + b"%016x-" % time.time_ns() + self.key.removeprefix(prefix)

    async def wait_for_place(self, place: int) -> None:
        """Wait until at most ``place`` candidates precede this one. Call after :meth:`enter`. Does not poll."""
        neighbours = Get(self._prefix, range_end=self.key, descending=True, limit=NEIGHBOURS)
        while True:
            older, revision = await self._older(neighbours)
            if len(older) <= place:
                older, revision = await self._older(newest(self._prefix, self.token - 1, place + 1))
            if len(older) <= place:
                return
            await first_of(*(self._wait_for_deletion(key, revision) for key in older[: place + 1]))

    async def _older(self, read: Get) -> tuple[list[bytes], int]:
        """Return the older candidates that a read finds, and its revision."""
        found = await Retry(logger, self.key).call(lambda: self._client.txn(then=[read]))
        older = [item.raw_key for item in found.range(0) if item.lease_id and item.create_revision < self.token]
        return older, found.revision

    async def _wait_for_deletion(self, key: bytes, revision: int) -> None:
        with suppress(CompactedError):  # the caller reads the queue again
            async with self._client.watch(key, puts=False, start_revision=revision + 1) as deletions:
                await deletions.next()
