"""Group commit: a client's concurrent puts to one queue share one revision read and one txn.

A put joins the group of the current event loop iteration. A group closes before its read, so the revision is as fresh
for each put as if it had read its own. The FIFO order and the recovery in :mod:`recipes.jobs.queue.producer` rely on
that. A revision remembered from an earlier call is not safe, even with a compare: its history may be compacted, and a
retry by id would overtake earlier items.

Only the first attempt is shared. Unless it succeeds, each put continues alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from recipes.client.idempotent_writes import seconds_until
from recipes.client.lease_clock import now
from recipes.client.txn import ModRevision, Operation
from recipes.errors import ClientError, is_transient
from recipes.jobs.queue.store import QueueStore

GROUP_ITEMS_MAX = 50
"""An item takes up to two of a txn's 128 operations."""

Compose = Callable[[int], Sequence[Operation]]
"""Returns a put's writes, given the revision."""

Outcome = bool | ClientError
"""True if the writes were applied, False if they never will be, or the error of the txn."""

_open: dict[object, _Group] = {}


async def commit_in_group(store: QueueStore, compose: Compose, items: int, timeout: float) -> Outcome:
    """Read the revision and send the writes once, conditional on the queue's fence.

    Raises:
        ClientError: the read failed; nothing was written.
    """
    key = asyncio.get_running_loop(), store.client, store.base, timeout
    group = _open.get(key)
    if group is None or group.items + items > GROUP_ITEMS_MAX:
        group = _open[key] = _Group(key, store, now() + timeout)
    group.items += items
    outcome = asyncio.shield(group.task)
    group.puts[outcome] = compose
    try:
        return await outcome
    except asyncio.CancelledError:
        del group.puts[outcome]
        if not group.puts:
            group.close()
            group.task.cancel()
        raise


class _Group:
    """Runs the attempt in its own task, so that cancelling one put does not affect the others."""

    def __init__(self, key: object, store: QueueStore, deadline: float) -> None:
        self._key = key
        self.items = 0
        self.puts: dict[asyncio.Future[Outcome], Compose] = {}
        self.task = asyncio.Task(self._commit(store, deadline))  # a task factory could start it eagerly
        self.task.add_done_callback(lambda _: self.close())

    def close(self) -> None:
        if _open.get(self._key) is self:
            del _open[self._key]

    async def _commit(self, store: QueueStore, deadline: float) -> Outcome:
        self.close()
        since = (await store.client.range(store.base, timeout=seconds_until(deadline))).revision
        waiting = [compose for outcome, compose in self.puts.items() if not outcome.done()]  # others were cancelled
        writes = [write for compose in waiting for write in compose(since)]
        unfenced = ModRevision(store.fence_key) < since + 1
        try:
            return (await store.client.txn([unfenced], writes, timeout=seconds_until(deadline))).succeeded
        except ClientError as error:
            if len(waiting) > 1 and not is_transient(error):
                return False  # the cause may be another put, or the size of the group
            return error
