"""Space accounting: the members' budgets, the self-clearing alarm, and budget usage.

A budget has two dimensions. The quota counts records and leases. The memory budget also counts Python's overhead for
each key, version and lease, which is several times the size of a small record.

:class:`SpaceState` is replicated. :func:`measure` is not: it depends on this member's progress in removing compacted
history, so it may inform proposals, but never how an entry is applied.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvserver import limits
from kvserver.mvcc import Store


class Budget(NamedTuple):
    """The store's limits: its quota, and its share of the process's memory (0 if unknown)."""

    quota_bytes: int
    memory_bytes: int


def store_share(process_bytes: int) -> int:
    """Return the store's share of the memory that a process may use; 0 if that is unknown.

    >>> store_share(1 << 30) >> 20, store_share(0)
    (384, 0)
    """
    if not process_bytes:
        return 0
    usable = max(process_bytes, limits.MEMORY_BUDGET_BYTES_MIN) - limits.MEMORY_BASE_BYTES
    return int(usable * limits.MEMORY_STORE_SHARE)


def smallest(budgets: Iterable[Budget]) -> Budget:
    """Return the minimum of the budgets in each dimension, or zeros if there are none.

    >>> smallest([Budget(100, 0), Budget(300, 50), Budget(200, 70)])
    Budget(quota_bytes=100, memory_bytes=50)
    """
    quotas, memories = zip(*(list(budgets) or [Budget(0, 0)]), strict=True)
    return Budget(min(quotas), min(filter(None, memories), default=0))


@dataclass(slots=True)
class SpaceState:
    """The replicated state of the ``auto`` space policy.

    Attributes:
        budgets: the published budgets, by member id.
        alarm_member: the member whose limit raised the self-clearing NOSPACE alarm, or 0 if it is not raised.
        disks: the published disk limits, by member id; only those below the member's quota.
    """

    budgets: dict[int, Budget] = field(default_factory=dict)
    alarm_member: int = 0
    disks: dict[int, int] = field(default_factory=dict)


class Usage(NamedTuple):
    """The fractions of one budget dimension used by live data, and by live data plus history."""

    live: float
    total: float


def memory_of(store: Store, leases: int) -> tuple[int, int]:
    """Estimate the resident bytes of the live data and of the history."""
    live = store.size_bytes - store.history_bytes + store.live_key_bytes
    live += len(store) * limits.MEMORY_KEY_BYTES + leases * limits.MEMORY_LEASE_BYTES
    history = store.history_bytes + store.history_key_bytes
    history += store.history_keys * limits.MEMORY_KEY_BYTES + store.history_records * limits.MEMORY_VERSION_BYTES
    return live, history


def measure(store: Store, leases: int, budget: Budget, more_bytes: int = 0, more_keys: int = 0) -> list[Usage]:
    """Return the usage of each budget dimension, after adding ``more_bytes`` and ``more_keys`` of live data."""
    total = store.size_bytes + leases * limits.QUOTA_LEASE_BYTES + more_bytes
    usages = [Usage((total - store.history_bytes) / budget.quota_bytes, total / budget.quota_bytes)]
    if budget.memory_bytes:
        live, history = memory_of(store, leases)
        live += more_bytes + more_keys * limits.MEMORY_KEY_BYTES
        usages.append(Usage(live / budget.memory_bytes, (live + history) / budget.memory_bytes))
    return usages


def is_under_pressure(usage: Usage) -> bool:
    """Return whether to compact: the budget is mostly used, and history takes enough of it to be worth the work.

    >>> [is_under_pressure(Usage(*shares)) for shares in [(0.1, 0.69), (0.1, 0.71), (0.85, 0.86), (0.85, 0.91)]]
    [False, True, False, True]
    """
    return usage.total > limits.SPACE_PRESSURE_SHARE and usage.total - usage.live > _room(usage) / 3


def excess(usage: Usage) -> float:
    """Return the fraction of the history to compact under pressure.

    Some history is always kept, however much live data there is, for lagging watchers and paginated reads.

    >>> [round(excess(Usage(*shares)), 2) for shares in [(0.1, 0.5), (0.1, 0.9), (0.88, 0.92)]]
    [0.0, 0.5, 0.5]
    """
    history = usage.total - usage.live
    kept = max(limits.SPACE_RELIEVED_SHARE - usage.live, _room(usage) / 6)
    return 1 - kept / history if history > kept else 0.0


def _room(usage: Usage) -> float:
    """Return the fraction of the budget not used by live data, with a floor that avoids compacting on every write."""
    return max(1 - usage.live, 0.03)
