"""The first attempt of a put: one txn, which concurrent puts on an event loop share.

An item's key contains a revision, called its position. Ordering and recovery
(:mod:`recipes.jobs.queue.producing.producer`) need the position to have two properties:

1. The position is higher than that of every item whose put or ``prepare_put`` ended before this put began.
2. The position is a past revision of this store. The fence can then void the attempt, and the history after that
   revision shows the attempt's outcome.

A revision that is read after the put began has both properties, so a group closes before its read. A busy producer
skips the read, and uses the revision of its last response. That revision has the second property while the connection
lasts, because replacing a store ends its connections. For the first property, the txn itself checks that the queue has
no item at or behind the position, and that no put was prepared since; finished items no longer matter. If the check
fails, nothing is written, and the response has a fresh revision for a second txn.

The txn must not validate the revision by reading at it. In etcd only the member that responds runs the reads of a txn,
so the other members would apply the writes that this member rejects.

Only this attempt is shared. Unless it succeeds, each put continues alone. A blocking caller that has no
competing thread sends its own txn, by the rules of :mod:`recipes._runtime.event_loops.loop_bypass`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvserver.proto.rpc_pb2 import Compare, TxnRequest
from recipes._runtime.event_loops.loop_bypass import WAIT_SECONDS, on_calling_thread, to_loop
from recipes._runtime.serialization import to_value
from recipes.client.idempotent_writes import seconds_until
from recipes.client.key_ranges import to_bytes
from recipes.client.lease_clock import now
from recipes.client.txn import Operation, Put
from recipes.errors import ClientError, is_transient
from recipes.jobs.queue.keys import READY, RECEIPTS
from recipes.jobs.queue.store import QueueStore

GROUP_ITEMS_MAX = 50
"""Maximum items per txn. An item takes up to two of the txn's 128 operations."""

SHARED_BYTES_MAX = 8 * 1024
"""The largest put that joins a group. A full group of them stays far below the default request limit."""

RECENT_SECONDS = 2.0
"""How long a revision is reused, since recovery needs the history from then on. Also the backoff after a conflict."""

_MOD = Compare.MOD
_LESS = Compare.LESS

Outcome = bool | ClientError
"""True if the writes were applied, False if they never will be, or the error of the txn."""


class PendingPut(NamedTuple):
    """A put that has no position yet. ``compose`` returns its writes, without leases, given the position."""

    priority: int
    compose: Callable[[int], Sequence[Operation]]


class GroupCommit:
    """Sends the first attempts of one queue object. Safe on any thread."""

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        # This holds the last known store revision, the time until which it may be reused, and the connection that
        # returned it.
        self._last: tuple[int, float, object] = (0, 0.0, None)
        # Until this time, the revision is read before each txn, because a txn has conflicted with another producer's
        # items.
        self._contended_until = 0.0
        # Until this time, assume that some thread is sending its own txn directly, without the event loop.
        self._sending_until = 0.0
        # Until this time, threads group their puts on the event loop, because two of them tried to send concurrently.
        self._shared_until = 0.0

    def remember(self, revision: int) -> None:
        """Let the next txn use a revision that the open connection has just reported, instead of reading one."""
        if revision and (connection := self._store.client._core.channel.open_connection) is not None:
            self._last = revision, now() + RECENT_SECONDS, connection

    async def commit(self, put: PendingPut, items: int, size: int, timeout: float) -> Outcome:
        """Apply the writes at most once, conditional on the queue's fence.

        Raises:
            ClientError: the read failed; nothing was written.
        """
        began = now()
        if size > SHARED_BYTES_MAX:
            return await self.send(lambda: [put], began + timeout)
        if on_calling_thread():
            if began < self._sending_until:
                self._shared_until = began + WAIT_SECONDS
            if began >= self._shared_until:
                # This is a deadline instead of a flag, so it needs no cleanup if the thread is interrupted.
                self._sending_until = began + WAIT_SECONDS
                outcome = await self.send(lambda: [put], began + timeout)
                self._sending_until = 0.0
                return outcome
            await to_loop()
        key = asyncio.get_running_loop(), self._store.client, self._store.base, timeout
        group = _open.get(key)
        if group is None or group.items + items > GROUP_ITEMS_MAX:
            group = _open[key] = _Group(key, self, began + timeout)
        return await group.join(put, items)

    async def send(self, waiting: Callable[[], Sequence[PendingPut]], deadline: float) -> Outcome:
        """Commit the puts that are still ``waiting`` when the txn is composed."""
        store = self._store
        core = store.client._core
        channel = core.channel
        position, expiry, connection = self._last
        is_recent = self._contended_until <= now() < expiry and connection is channel.open_connection
        if not is_recent:
            position = (await store.client.range(store.base, timeout=seconds_until(deadline))).revision
        while True:
            puts = waiting()
            request = self._request(puts, position, is_recent)
            try:
                result = await core.rpc.kv.txn(request, timeout=seconds_until(deadline))
            except ClientError as error:
                # The rejection may be due to another put in the group, or to the group's size. Returning False makes
                # each put retry alone.
                return error if len(puts) == 1 or is_transient(error) else False
            position = result.header.revision
            if (connection := channel.open_connection) is not None:
                self._last = position, now() + RECENT_SECONDS, connection
            if result.succeeded or not is_recent:
                return result.succeeded
            # The cached revision was stale. For a while, read the current revision before each txn, because a failed
            # write costs more than a read.
            self._contended_until = now() + RECENT_SECONDS
            is_recent = False

    def _request(self, puts: Sequence[PendingPut], position: int, checks_order: bool) -> TxnRequest:
        """Return the txn. Hot (benchmark ``enqueue``): filling the message in place saves a fifth of a put's CPU."""
        store = self._store
        namespace = store.client.namespace
        request = TxnRequest()
        unchanged = [store.fence_key, store.base + RECEIPTS] if checks_order else [store.fence_key]
        for key in unchanged:
            compare = request.compare.add()
            compare.key = namespace + to_bytes(key)
            compare.target = _MOD
            compare.result = _LESS
            compare.mod_revision = position + 1
        for priority in {put.priority for put in puts} if checks_order else ():
            compare = request.compare.add()
            compare.key = namespace + to_bytes(store.ready_key(priority, position, ""))
            compare.range_end = namespace + to_bytes(f"{store.base}{READY}{priority:03d}0")
            # Require the range to be empty, by testing that its version equals 0. The target and the operator need not
            # be set, because the defaults are "version" and "equal".
            compare.version = 0
        for put in puts:
            for write in put.compose(position):
                if isinstance(write, Put):
                    message = request.success.add().request_put
                    message.key = namespace + to_bytes(write.key)
                    message.value = to_value(write.value)
                else:
                    request.success.append(write.encode(namespace))
        return request


class _Group:
    """The puts of one event loop iteration. It has its own task, so that cancelling one does not affect the others."""

    def __init__(self, key: object, sender: GroupCommit, deadline: float) -> None:
        self._key = key
        self._puts: dict[asyncio.Future[Outcome], PendingPut] = {}
        # Create the task directly, because a task factory could start it eagerly, before any put has joined the group.
        self._task = asyncio.Task(self._send(sender, deadline))
        self._task.add_done_callback(lambda _: self._close())
        self.items = 0

    async def join(self, put: PendingPut, items: int) -> Outcome:
        self.items += items
        outcome = asyncio.shield(self._task)
        self._puts[outcome] = put
        try:
            return await outcome
        except asyncio.CancelledError:
            del self._puts[outcome]
            if not self._puts:
                self._close()
                self._task.cancel()
            raise

    def _close(self) -> None:
        if _open.get(self._key) is self:
            del _open[self._key]

    async def _send(self, sender: GroupCommit, deadline: float) -> Outcome:
        self._close()
        return await sender.send(self._waiting, deadline)

    def _waiting(self) -> list[PendingPut]:
        return [put for outcome, put in self._puts.items() if not outcome.cancelled()]


_open: dict[object, _Group] = {}
