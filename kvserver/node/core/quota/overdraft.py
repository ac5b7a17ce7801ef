"""The rules for writes to a nearly full store (the end of the reserve) or an overfull one (the overdraft).

The rules apply since data format 5. The ``reserve`` module lets each write add a little, so enough failing jobs would
use up the reserve. These additional rules limit what a write adds permanently:

- a txn that *ends a claim* must not grow the store. In the last part of the reserve an acknowledgement still may;
- in the overdraft no write may grow the store, except for leased keys with their companions, updates under a guard,
  and updates by a few bytes. So the overdraft is left to work that frees space, whatever has filled the budget;
- in the overdraft a lease may hold only a few keys. Otherwise a worker that keeps claiming jobs, and never
  releases them, would use up the overdraft.

A *guard* is a leased key whose create revision the txn compares: a lock, a claim or a shard's ownership. A txn ends a
claim if it deletes its guard. A *companion* is a tiny permanent key that is written together with a leased key, such as
a claim's attempt counter. The companion was not charged when it was written. So a txn that ends the claim gains no
space by deleting the companion, and is charged for a new key if it keeps the companion.

These rules run on apply. Any change to them or to their limits needs a new entry kind.

The recipes degrade as follows when one of their writes does not fit:

- A job that is too large to move stays claimed until its retry is due.
- A job's result, or ``ack(then=...)``, waits unless it adds at most 4 KiB more than the job occupied. In the overdraft
  it may add nothing.
- If the call of a dead-letter hook does not fit, dead-lettering is postponed by a minute.
- A consumer group's dead letter is shortened, and postponed if it still does not fit. The shard continues with other
  messages.
- The record of a cron run replaces the oldest record, and may lack the run's outcome.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass

from kvserver import errors, limits
from kvserver.lease import Lessor
from kvserver.mvcc import Store
from kvserver.mvcc.records import decode
from kvserver.mvcc.txn import SLICE_OPERATIONS, Operation, Txn
from kvserver.node.core.quota.reserve import COMPANION_VALUE_BYTES
from kvserver.proto.conventions import exclusive_end
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest

_COUNTER_BYTES = 32
"""What an update without a guard may add in the overdraft: enough for a counter or a timestamp."""

_ACKNOWLEDGED_KEYS = 2
"""An acknowledgement deletes an item and its attempt record. A failure that keeps the record deletes fewer keys."""


def check_slices(
    store: Store, lessor: Lessor, txn: Txn | None, operations: Sequence[Operation], *, is_overdraft: bool
) -> Generator[None, None, None]:
    """Check what a write adds permanently, one slice per step.

    Args:
        store: the store before the write; it must not change between steps.
        lessor: the leases.
        txn: the txn, or None for a put.
        operations: the operations that the write would run.
        is_overdraft: whether live data would exceed the budget.

    Raises:
        NoSpaceError: the write may not be applied.
    """
    guards = {} if txn is None else (yield from _guards(store, txn))
    deletes = [request for request in operations if isinstance(request, DeleteRangeRequest)]
    ended = {guards[request.key].create_revision for request in deletes if request.key in guards}
    if not (ended or is_overdraft):
        return
    balance = _Balance({guard.lease for guard in guards.values()}, ended)
    attached: Counter[int] = Counter()
    for number, request in enumerate(operations, 1):
        if number % SLICE_OPERATIONS == 0:
            yield
        if isinstance(request, PutRequest) and not request.ignore_value:
            current = store.get(request.key)
            balance.put(request, None if current is None else decode(current))
            if is_overdraft and current is None and balance.is_claim(request):
                attached[request.lease] += 1
                if lessor.key_count(request.lease) + attached[request.lease] > limits.OVERDRAFT_LEASE_KEYS:
                    raise errors.NoSpaceError
    yield from _subtract_deletes(store, deletes, balance)
    is_acknowledgement = balance.deleted_keys >= _ACKNOWLEDGED_KEYS
    may_grow = is_acknowledgement and not is_overdraft
    if balance.grows and not may_grow:
        raise errors.NoSpaceError


@dataclass(slots=True)
class _Balance:
    """What a write adds permanently.

    Attributes:
        sessions: the leases of the write's guards.
        ended: the create revisions of the claims that it ends, and so of their companions.
    """

    sessions: set[int]
    ended: set[int]
    added_bytes: int = 0
    added_keys: int = 0
    deleted_keys: int = 0

    @property
    def grows(self) -> bool:
        return self.added_bytes > 0 or self.added_keys > 0

    def is_claim(self, request: PutRequest) -> bool:
        """Return whether a new key is a lock or a claim, rather than a dead letter or a result that expires."""
        return bool(request.lease) and (request.lease in self.sessions or not self.ended)

    def put(self, request: PutRequest, current: KeyValue | None) -> None:
        size = len(request.key) + len(request.value)
        if current is not None and current.create_revision not in self.ended:
            growth = len(request.value) - len(current.value)
            is_guarded = bool(self.sessions) and size <= limits.RESERVE_SMALL_BYTES
            is_counter = 0 < growth <= _COUNTER_BYTES
            is_exempt = not self.ended and (is_guarded or is_counter)
            if not is_exempt:
                self.added_bytes += growth
        elif self.is_claim(request):
            self.added_bytes -= len(request.key) + COMPANION_VALUE_BYTES
            self.added_keys -= 1
        else:
            self.added_bytes += size
            self.added_keys += 1

    def delete(self, item: KeyValue) -> None:
        if item.lease in self.sessions:
            return
        self.deleted_keys += 1
        if item.create_revision not in self.ended:
            self.added_bytes -= len(item.key) + len(item.value)
            self.added_keys -= 1


def _guards(store: Store, outermost: Txn) -> Generator[None, None, dict[bytes, KeyValue]]:
    """Return the guards of a txn and its nested txns, by key."""
    guards: dict[bytes, KeyValue] = {}
    txns = [outermost]
    steps = 0
    while txns:
        txn = txns.pop()
        for part in (*txn.compares, *txn.success, *txn.failure):
            steps += 1
            if steps % SLICE_OPERATIONS == 0:
                yield
            if isinstance(part, Txn):
                txns.append(part)
            elif isinstance(part, Compare) and part.create_revision and (record := store.get(part.key)) is not None:
                item = decode(record)
                if item.lease and item.create_revision == part.create_revision:
                    guards[part.key] = item
    return guards


def _subtract_deletes(
    store: Store, deletes: Sequence[DeleteRangeRequest], balance: _Balance
) -> Generator[None, None, None]:
    """Subtract the deleted keys until the write no longer grows the store."""
    seen: set[bytes] = set()
    for request in deletes:
        end = exclusive_end(request.key, request.range_end)
        with closing(store.record_slices(request.key, end, store.revision)) as slices:
            for records in slices:
                for item in map(decode, records):
                    if not balance.grows:
                        return
                    if item.key not in seen:
                        seen.add(item.key)
                        balance.delete(item)
                yield
