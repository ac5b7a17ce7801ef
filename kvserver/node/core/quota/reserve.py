"""Decides which writes may use the reserve: the last part of the budget, which keeps applications alive on a full
store.

The reserve admits:

- small keys on a lease with little data (locks, registrations, claims, but not topic messages); each may be accompanied
  by a tiny permanent key, such as a claim's attempt counter;
- small updates of existing keys (offsets, a guarded status), and larger ones that do not grow the value;
- txns that delete something, and add at most a little more than they delete (acknowledgements, trims, dead letters).

In the last part of the reserve, and in the overdraft beyond it, ``overdraft`` applies as well.

This rule runs on apply. It reads only live keys, leases and published budgets, which are equal on all members. Any
change to the rule or its limits therefore needs a new entry kind.

"Small" and "a little" mean at most 4 KiB. A lease has little data while it holds less than a sixteenth of the reserve,
which is at least 16 KiB and at most 1 MiB. A larger update needs room for both versions. A new lease with a TTL above
five minutes is admitted only while usage is below 95 %.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterable
from contextlib import closing
from enum import IntEnum

from kvserver import errors, limits
from kvserver.lease import Lessor
from kvserver.mvcc import Store
from kvserver.mvcc.records import decode, key_of
from kvserver.mvcc.txn import SLICE_OPERATIONS, Operation
from kvserver.node.core.quota.accounting import Budget
from kvserver.proto.conventions import exclusive_end
from kvserver.proto.rpc_pb2 import DeleteRangeRequest, PutRequest

_KEY_OVERHEAD_BYTES = 200
"""The overhead charged per key, so that many tiny keys are not free."""

COMPANION_VALUE_BYTES = 128
"""The value size allowed for the permanent key that may accompany a leased key."""


class Tier(IntEnum):
    """The part of the budget that a write reaches. The proposing member chooses it, and the entry kind records it."""

    FREE = 0
    RESERVE = 1
    LAST_RESERVE = 2
    OVERDRAFT = 3


def check_slices(
    store: Store, lessor: Lessor, budget: Budget, operations: Iterable[Operation]
) -> Generator[None, None, None]:
    """Check that a write's operations may use the reserve, one slice per step.

    Args:
        store: the store before the write; it must not change between steps.
        lessor: the leases.
        budget: the smallest published budget.
        operations: the operations that the write would run.

    Raises:
        NoSpaceError: the write may not use the reserve.
    """
    allowance = _lease_allowance(budget)
    attached: Counter[int] = Counter()
    deletes: list[DeleteRangeRequest] = []
    added = 0
    permanent = 0
    for number, request in enumerate(operations, 1):
        if number % SLICE_OPERATIONS == 0:
            yield
        if isinstance(request, DeleteRangeRequest):
            deletes.append(request)
        elif isinstance(request, PutRequest) and not request.ignore_value:
            size = len(request.key) + len(request.value)
            is_small = size <= limits.RESERVE_SMALL_BYTES
            current = store.get(request.key)
            if current is not None:
                added += 0 if is_small else len(request.value) - len(decode(current).value)
                continue
            size += _KEY_OVERHEAD_BYTES
            if not request.lease:
                permanent += size
                continue
            attached[request.lease] += 1
            if is_small and (lessor.key_count(request.lease) + attached[request.lease]) * size <= allowance:
                permanent -= len(request.key) + _KEY_OVERHEAD_BYTES + COMPANION_VALUE_BYTES
            else:
                added += size
    added += max(permanent, 0)
    if added > 0 and not (yield from _frees(store, deletes, added - limits.RESERVE_SMALL_BYTES)):
        raise errors.NoSpaceError


def _lease_allowance(budget: Budget) -> int:
    """Return the bytes that one lease may hold and still be admitted: a sixteenth of the reserve, clamped."""
    share = min(filter(None, budget), default=0) // 160
    return min(max(share, limits.RESERVE_LEASE_BYTES_MIN), limits.RESERVE_LEASE_BYTES_MAX)


def _frees(store: Store, deletes: list[DeleteRangeRequest], wanted_bytes: int) -> Generator[None, None, bool]:
    """Return whether the deletes remove at least one key and at least ``wanted_bytes``."""
    seen: set[bytes] = set()
    for request in deletes:
        end = exclusive_end(request.key, request.range_end)
        with closing(store.record_slices(request.key, end, store.revision)) as slices:
            for records in slices:
                for record in records:
                    key = key_of(record)
                    if key not in seen:
                        seen.add(key)
                        wanted_bytes -= len(record) + _KEY_OVERHEAD_BYTES
                if seen and wanted_bytes <= 0:
                    return True
                yield
    return False
