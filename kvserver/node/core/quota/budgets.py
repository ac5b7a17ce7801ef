"""Combines the members' limits into the cluster's budget, and names the member and the limit that set it.

The smallest quota, memory budget and disk limit among the voters apply. A learner does not count, because the cluster
commits without it, and it is not promoted while it would stop writes.

Unlike the other two, a disk limit can fall below the data at any time, because other programs use the disk too:

- If it is far below, that member has in effect failed. The others go on without it, as long as they are a quorum.
- Otherwise the limit in effect stops just above the data. Growth is rejected, but the reserve remains.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from math import inf
from typing import NamedTuple, Protocol

from kvserver import limits
from kvserver.lease import Lessor
from kvserver.mvcc import Store
from kvserver.node.core.membership import Membership
from kvserver.node.core.quota import accounting
from kvserver.node.core.quota.accounting import Budget, SpaceState
from kvserver.raft import ConfState


class LimitKind(StrEnum):
    """The resource that limits the store."""

    QUOTA = "quota"
    MEMORY = "memory"
    DISK = "disk"


_SOURCES = {
    LimitKind.QUOTA: "--quota-backend-bytes",
    LimitKind.MEMORY: "the memory budget (--memory-budget-bytes)",
    LimitKind.DISK: "the disk",
}


class Limit(NamedTuple):
    """One limit of one member, and the fraction of it that is used by data which compaction cannot free."""

    member_id: int
    kind: LimitKind
    size_bytes: int
    used: float


class StoreState(Protocol):
    """The part of ``StateMachine`` that the budget depends on."""

    store: Store
    lessor: Lessor
    membership: Membership
    conf_state: ConfState
    space: SpaceState


class ClusterBudget:
    """One member's view of the limits of all members.

    Args:
        machine: the replicated state.
        member_id: this member's id.
        own: this member's quota and memory budget.
        compacts: whether history is compacted under pressure. Otherwise it counts as live data.

    Attributes:
        own_disk_bytes: the store size that this member's disk can hold; 0 until it is measured.
    """

    def __init__(self, machine: StoreState, member_id: int, own: Budget, *, compacts: bool) -> None:
        self._machine = machine
        self._member_id = member_id
        self._own = own
        self._compacts = compacts
        self.own_disk_bytes = 0
        self.disk_bytes = inf
        """The disk limit in effect, as of the last :meth:`update`."""
        self.is_disk_exhausted = False
        """Whether the cluster depends on a disk that cannot hold the data."""

    @property
    def current(self) -> Budget:
        """The budget in effect. The disk counts the same bytes as the quota, so it only lowers the quota."""
        quota, memory = accounting.smallest(self._voters_budgets().values())
        return Budget(int(min(quota, self.disk_bytes)), memory)

    def update(self) -> None:
        """Recompute the disk limit in effect."""
        smallest = min(self._voters_disks().values(), default=inf)
        self.is_disk_exhausted = self.is_exhausted(smallest)
        above_data = self.stored_bytes / limits.SPACE_GROWTH_SHARE + limits.DISK_RESERVE_BYTES_MIN
        # Use the smallest voter's disk limit, but do not let the limit fall below `above_data`, which is just above the
        # size of the stored data. The `min` keeps that floor from raising the limit. Otherwise each write into the
        # reserve would push the limit up further.
        self.disk_bytes = max(smallest, min(self.disk_bytes, above_data))

    @property
    def stored_bytes(self) -> int:
        """The bytes that count towards the quota and the disk limit, and that compaction will not free."""
        store = self._machine.store
        size = store.size_bytes + len(self._machine.lessor) * limits.QUOTA_LEASE_BYTES
        return size - store.history_bytes if self._compacts else size

    def is_exhausted(self, disk_bytes: float) -> bool:
        """Return whether a disk limit is so far below the data that admitted writes cannot be the cause."""
        return disk_bytes < max(self.stored_bytes * limits.DISK_EXHAUSTED_SHARE, limits.DISK_RESERVE_BYTES_MIN)

    def tightest(self) -> Limit:
        """Return the limit that is closest to stopping writes."""
        candidates = self._limits(self._voters_budgets(), self._voters_disks())
        # If several members are equally full, prefer the one that the space alarm already names.
        named = self._machine.space.alarm_member or self._member_id
        return max(candidates, key=lambda limit: (limit.used, -limit.size_bytes, limit.member_id == named))

    def promotion_obstacle(self, learner_id: int) -> str:
        """Return why a learner would stop the cluster's writes as a voter, or an empty string if it would not."""
        budgets = {member: budget for member, budget in self._budgets().items() if member == learner_id}
        disks = {member: size for member, size in self._disks().items() if member == learner_id}
        used_now = self.tightest().used
        # If the cluster is already too full to grow, accept a learner that is equally full. Promoting it blocks no
        # further writes, whereas a missing voter reduces fault tolerance.
        tolerated = limits.SPACE_GROWTH_SHARE if used_now <= limits.SPACE_RESUME_SHARE else max(used_now, 1.0)
        for limit in self._limits(budgets, disks):
            is_exhausted = limit.kind is LimitKind.DISK and self.is_exhausted(limit.size_bytes)
            if limit.used > tolerated or is_exhausted:
                return f"{_SOURCES[limit.kind]} of {self._name(learner_id)} is too small for the data"
        return ""

    def describe(self, limit: Limit) -> str:
        """Describe a limit and its usage, for an operator."""
        source = f"{_SOURCES[limit.kind]} of {self._name(limit.member_id)}"
        if limit.kind is LimitKind.DISK and self.is_exhausted(limit.size_bytes):
            return f"{source} is full"
        what = "live data takes" if self._compacts else "with --auto-compaction-retention=0, data and history take"
        return f"{what} {limit.used:.0%} of the {limit.size_bytes} bytes that {source} allows"

    def _name(self, member_id: int) -> str:
        member = self._machine.membership.get(member_id)
        return f"member {member.name} ({member_id:x})" if member and member.name else f"member {member_id:x}"

    def _limits(self, budgets: Mapping[int, Budget], disks: Mapping[int, int]) -> list[Limit]:
        stored = self.stored_bytes
        live, history = accounting.memory_of(self._machine.store, len(self._machine.lessor))
        resident = live if self._compacts else live + history
        found = [Limit(member, LimitKind.DISK, size, stored / size) for member, size in disks.items()]
        for member, (quota, memory) in budgets.items():
            found.append(Limit(member, LimitKind.QUOTA, quota, stored / quota))
            if memory:
                found.append(Limit(member, LimitKind.MEMORY, memory, resident / memory))
        return found

    def _budgets(self) -> dict[int, Budget]:
        return {**self._machine.space.budgets, self._member_id: self._own}

    def _disks(self) -> dict[int, int]:
        disks = {**self._machine.space.disks, self._member_id: self.own_disk_bytes}
        return {member: size for member, size in disks.items() if size}

    def _voters_budgets(self) -> dict[int, Budget]:
        learners = self._machine.conf_state.learners
        budgets = self._budgets()
        return {member: budget for member, budget in budgets.items() if member not in learners} or budgets

    def _voters_disks(self) -> dict[int, int]:
        voters = self._machine.conf_state.voters
        disks = {member: size for member, size in self._disks().items() if member in voters}
        usable = {member: size for member, size in disks.items() if not self.is_exhausted(size)}
        exhausted_count = len(disks) - len(usable)
        return usable if 2 * exhausted_count < len(voters) else disks
