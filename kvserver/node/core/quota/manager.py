"""The proposals that keep the store within its budget (``--space-policy``).

Under ``etcd``, a member raises NOSPACE when the store exceeds its quota, and the alarm stays until it is disarmed.

Under ``auto``, every member publishes its limits, and ``budgets`` combines them. The leader compacts the oldest history
when space runs low (``pressure_compaction``). A member that rejects a write raises an informational alarm in the name
of the member whose limit was reached, and the leader clears it once there is space again. ``admission`` and ``reserve``
decide which writes are rejected.
"""

from __future__ import annotations

import logging
from typing import Protocol

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core import log_records
from kvserver.node.core.cluster_version import knows_format_4, knows_format_5
from kvserver.node.core.quota import accounting
from kvserver.node.core.quota.accounting import Budget, Usage
from kvserver.node.core.quota.budgets import ClusterBudget, Limit, LimitKind, StoreState
from kvserver.node.core.quota.pressure_compaction import PressureCompactor, UndoWindow
from kvserver.node.core.quota.stall_detector import STALLED, StallDetector
from kvserver.node.core.settings import EngineSettings
from kvserver.node.core.transport import Done, Propose, Result
from kvserver.proto.rpc_pb2 import NOSPACE, AlarmRequest, CompactionRequest

log = logging.getLogger(__name__)


class ReplicatedState(StoreState, Protocol):
    """The part of ``StateMachine`` that the space policy reads."""

    no_space: bool
    corrupt: bool
    reserve_rejections: int
    now: float

    def as_cluster(self, kind: bytes) -> bytes:
        """Return ``kind`` with the prefix for internal proposals."""


class SpaceManager:
    """The space policy of one member.

    Args:
        machine: the replicated state.
        member_id: this member's id.
        settings: the policy, quota and memory budget.
        propose: proposes an entry from any member.
        propose_as_leader: proposes a leader-only entry.

    Attributes:
        is_auto: whether the policy is ``auto``.
        budgets: the limits of all members.
        is_disk_full: whether no write can succeed, because the only member's log has no room.
        rejections: the number of writes that this member rejected for lack of space, or because compaction is stalled.
        compactions: the number of compactions that this member triggered for lack of space.
    """

    def __init__(
        self,
        machine: ReplicatedState,
        member_id: int,
        settings: EngineSettings,
        propose: Propose,
        propose_as_leader: Propose,
    ) -> None:
        self._machine = machine
        self._member_id = member_id
        self._compacts = settings.compacts_under_pressure
        self._propose = propose
        self._propose_as_leader = propose_as_leader
        self.is_auto = settings.space_policy == "auto"
        self._own = Budget(settings.quota_bytes, accounting.store_share(settings.memory_bytes) if self.is_auto else 0)
        self.budgets = ClusterBudget(machine, member_id, self._own, compacts=self._compacts)
        self.is_disk_full = False
        self._undo_window = UndoWindow(machine.store)
        self._compactor = PressureCompactor(machine.store, self._undo_window)
        self._obstacle = ""
        """Why this member, a learner, cannot be promoted, as last logged."""
        self._in_flight: set[bytes] = set()
        """The entry kinds with a proposal in flight."""
        self._rejections_seen = 0
        self._rejected_at = 0.0
        self._stall = StallDetector(machine.store)
        self.rejections = 0
        self.compactions = 0

    # -- usage ----------------------------------------------------------------------------------------------------

    @property
    def budget(self) -> Budget:
        """The effective budget: under ``auto``, the smallest of all voters."""
        return self.budgets.current if self.is_auto else self._own

    @property
    def has_reserve(self) -> bool:
        """Whether the policy is ``auto`` and all members support its entry kinds."""
        return self.is_auto and knows_format_4(self._machine.membership.cluster_version)

    @property
    def has_overdraft(self) -> bool:
        """Whether the policy is ``auto`` and all members support the rules of ``overdraft``."""
        return self.is_auto and knows_format_5(self._machine.membership.cluster_version)

    @property
    def growth_share(self) -> float:
        """The share of the budget that live data may grow to; less while the alarm is raised, so it does not flap."""
        return limits.SPACE_RESUME_SHARE if self._machine.space.alarm_member else limits.SPACE_GROWTH_SHARE

    @property
    def is_removing(self) -> bool:
        """Whether compacted history is still being removed, so that the store looks larger than it is."""
        store = self._machine.store
        return store.removed_revision < store.compact_revision

    @property
    def can_shrink(self) -> bool:
        """Whether waiting can free space: history is being removed, or can be compacted."""
        store = self._machine.store
        return self.is_removing or (self._compacts and store.revision > max(store.compact_revision, 1))

    def usages(self, more_bytes: int = 0, more_keys: int = 0) -> list[Usage]:
        """Return the usage of the quota, and of the memory budget if there is one, after adding the given data."""
        leases = len(self._machine.lessor) if self.is_auto else 0
        return accounting.measure(self._machine.store, leases, self.budget, more_bytes, more_keys)

    def usage(self, more_bytes: int = 0, more_keys: int = 0) -> Usage:
        """Return the highest usage of any dimension. History counts as live data if it will not be compacted."""
        live, total = map(max, zip(*self.usages(more_bytes, more_keys), strict=True))
        return Usage(live if self._compacts or self.is_removing else total, total)

    def fits_log(self, size: int) -> bool:
        """Return whether the log has room for a write. On an exhausted disk, only small writes are accepted."""
        if self.is_disk_full:
            return False
        return size <= limits.RESERVE_SMALL_BYTES or not self.budgets.is_disk_exhausted

    def limit(self) -> Limit:
        """Return the limit that is closest to stopping writes."""
        if self.is_auto:
            return self.budgets.tightest()
        return Limit(self._member_id, LimitKind.QUOTA, self._own.quota_bytes, self.usage().live)

    def promotion_obstacle(self, learner_id: int) -> str:
        """Return why a learner would stop the cluster's writes as a voter, or an empty string if it would not."""
        return self.budgets.promotion_obstacle(learner_id) if self.is_auto else ""

    def problems(self) -> list[str]:
        """Describe the limit that raised the alarm, any stalled compaction, and any obstacle to being promoted."""
        found = [self._obstacle] if self._obstacle else []
        if self._stall.is_reported(self._machine.now):
            found.append(STALLED)
        if self.is_auto and self._machine.space.alarm_member:
            found.append(self.budgets.describe(self.budgets.tightest()))
        return found

    def observe(self) -> None:
        """Follow the disk limits and the deletes. Call this at every tick."""
        if not self.is_auto:
            return
        disk_bytes = self.budgets.disk_bytes
        self.budgets.update()
        self._undo_window.observe(self.usage().total)
        has_fallen = self.budgets.disk_bytes < disk_bytes * (1 - limits.DISK_REPUBLISH_SHARE)
        if has_fallen and self._machine.store.size_bytes > self.budgets.disk_bytes:
            # The disk limit has fallen below the store's size. Some history is normally kept so that changes can be
            # undone. Let compaction remove that history too, or the disk would have no room for a snapshot.
            self._undo_window.close()

    # -- proposals ------------------------------------------------------------------------------------------------

    def tick(self, *, leads: bool) -> None:
        """Make the proposals that are due. Call this only after the member has caught up, never on stale state."""
        self._publish_budget()
        self._warn_if_too_small()
        if not self.is_auto and self.usage().live > 1 and not self.is_removing:
            self._raise_lasting_alarm(
                f"the store's {self._machine.store.size_bytes} bytes exceed --quota-backend-bytes"
            )
        if leads:
            self.relieve(urgent=False)
            self._update_alarm()
        else:
            self._compactor.stop()

    def note_rejection(self, size: int) -> None:
        """Count a write that was rejected for lack of space, and raise the alarm."""
        self.rejections += 1
        if not self.is_auto:
            quota = self._own.quota_bytes
            self._raise_lasting_alarm(f"a write of {size} bytes does not fit into --quota-backend-bytes={quota}")
        else:
            self._raise_alarm()

    def note_overdue_write(self) -> None:
        """Record that a write timed out waiting for compaction. It counts as a rejection if compaction is stalled."""
        if self._stall.note_overdue_write(self._machine.now):
            self.rejections += 1

    def relieve(self, *, urgent: bool) -> None:
        """Propose a compaction if ``pressure_compaction`` finds one due.

        Args:
            urgent: whether a write is waiting for space, in which case any member may propose the compaction.
        """
        if log_records.COMPACT in self._in_flight or self.is_removing or self._machine.corrupt:
            return
        usages = self.usages()
        revision = self._compactor.maybe_next_revision(usages, can_shrink=self.can_shrink, urgent=urgent)
        if revision is None:
            return
        used = max(usage.total for usage in usages)

        def compacted(result: Result) -> None:
            if not isinstance(result, KvError):
                self.compactions += 1
                log.info("compacted to revision %d to make room: %.0f %% of the budget was used", revision, 100 * used)

        request = CompactionRequest(revision=revision)
        self._propose_once(log_records.COMPACT, request.SerializeToString(), request, compacted)

    def publish_disk_limit(self) -> None:
        """Publish this member's disk limit if it has changed.

        A lagging member does this too: it may need the leader to compact before the state fits on its disk.
        """
        if not knows_format_5(self._machine.membership.cluster_version):
            return
        limit = self.budgets.own_disk_bytes if self.is_auto else 0
        if limit >= self._own.quota_bytes:
            limit = 0
        if _differs(self._machine.space.disks.get(self._member_id, 0), limit):
            self._propose_once(log_records.DISK_LIMIT, log_records.encode_disk_limit(self._member_id, limit))

    @property
    def _is_learner(self) -> bool:
        return self._member_id in self._machine.conf_state.learners

    def _publish_budget(self) -> None:
        published = self._machine.space.budgets.get(self._member_id)
        budget = self._own
        disk_bytes = self.budgets.own_disk_bytes
        is_disk_smaller = disk_bytes < budget.quota_bytes and not self.budgets.is_exhausted(disk_bytes)
        is_mixed = not knows_format_5(self._machine.membership.cluster_version)
        disk_limits_cluster = self.is_auto and is_disk_smaller and not self._is_learner
        if is_mixed and disk_limits_cluster:
            # The cluster uses a data format older than 5, which cannot store a disk limit. So publish this member's
            # disk limit as its quota. Learners are excluded above, because members that use format 4 would apply a
            # learner's quota to the whole cluster.
            if published is not None and not _differs(published.quota_bytes, disk_bytes):
                disk_bytes = published.quota_bytes
            budget = budget._replace(quota_bytes=disk_bytes)
        may_publish = self.has_reserve or published is not None
        if may_publish and published != budget:
            self._propose_once(log_records.SPACE_BUDGET, log_records.encode_budget(self._member_id, *budget))

    def _warn_if_too_small(self) -> None:
        obstacle = self.promotion_obstacle(self._member_id) if self._is_learner else ""
        if obstacle and obstacle != self._obstacle:
            log.warning("this member cannot become a voter: %s", obstacle)
        self._obstacle = obstacle

    def _update_alarm(self) -> None:
        """On the leader, raise the alarm if the store is full, and clear it once there is space and rejections stop."""
        machine = self._machine
        rejections = self.rejections + machine.reserve_rejections
        if not machine.space.alarm_member or rejections != self._rejections_seen:
            self._rejections_seen = rejections
            self._rejected_at = machine.now
        if self.has_reserve and self.usage().live > self.growth_share:
            self._raise_alarm(may_rename=True)
        elif machine.now - self._rejected_at >= limits.SPACE_ALARM_QUIET_SECONDS:
            self._propose_once(
                log_records.SPACE_ALARM, log_records.encode_alarm(0), done=_log_cleared, leader_only=True
            )

    def _raise_alarm(self, *, may_rename: bool = False) -> None:
        """Raise the self-clearing alarm. With ``may_rename``, also move it to the member that is the limit now."""
        named = self._machine.space.alarm_member
        if not self.has_reserve or log_records.SPACE_ALARM in self._in_flight:
            return
        if named and not may_rename:
            return
        limit = self.budgets.tightest()
        if limit.member_id != named:
            log.warning(
                "the store is full: writes that grow it are rejected until data is deleted or the budget is raised; %s",
                self.budgets.describe(limit),
            )
            self._propose_once(log_records.SPACE_ALARM, log_records.encode_alarm(limit.member_id))

    def _raise_lasting_alarm(self, reason: str) -> None:
        """Raise etcd's NOSPACE, which stops all growth until it is disarmed."""
        if not self._machine.no_space and log_records.ALARM not in self._in_flight:
            log.warning("no space: %s", reason)
            request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=self._member_id, alarm=NOSPACE)
            self._propose_once(log_records.ALARM, request.SerializeToString(), request)

    def _propose_once(
        self, kind: bytes, raw: bytes, request: object = None, done: Done | None = None, *, leader_only: bool = False
    ) -> None:
        """Propose an entry unless one of its kind is in flight. After a failure, a later tick retries it."""
        if kind in self._in_flight:
            return

        def ended(result: Result) -> None:
            self._in_flight.remove(kind)
            if done is not None:
                done(result)

        self._in_flight.add(kind)
        (self._propose_as_leader if leader_only else self._propose)(self._machine.as_cluster(kind), raw, request, ended)


def _differs(published_bytes: int, measured_bytes: int) -> bool:
    """Return whether a disk limit has changed enough to publish it. Free space changes all the time."""
    return abs(published_bytes - measured_bytes) > published_bytes * limits.DISK_REPUBLISH_SHARE


def _log_cleared(result: Result) -> None:
    if not isinstance(result, KvError):
        log.info("the store has room again: the NOSPACE alarm is cleared")
