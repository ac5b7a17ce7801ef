"""Lease checkpoints: the leader replicates each lease's remaining TTL, so that it survives restarts and elections.

Without checkpoints, every new leader resets a lease to its full TTL, so a lease longer than the time between restarts
never expires (etcd PR 9924). The rules:

- A lease is checkpointed once it has gone without renewal for 40 % of its TTL, or for five minutes. Clients renew after
  a third of the TTL, so a normal session causes no log writes.
- A lease granted or renewed under this leader may have a live holder, so its checkpoint is never below the grace
  period. A lease with a TTL up to that period has no checkpoint, and its holder gets the full TTL to reconnect after a
  failover. Only an inherited lease that has not been renewed since counts down to zero.
- A renewal of a checkpointed lease is acknowledged only after the checkpoint is cleared through the log, so no lease
  expires earlier than its last acknowledged renewal promised.

Time without a leader does not count, because clients cannot renew then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import ceil

from kvserver import errors, limits
from kvserver.lease.lessor import Lease
from kvserver.node.core import log_records
from kvserver.node.core.cluster_version import knows_format_4
from kvserver.node.core.settings import EngineSettings
from kvserver.node.core.state_machine import StateMachine
from kvserver.node.core.transport import Done, Result
from kvserver.raft import RawNode


class LeaseCheckpoints:
    """Proposes and clears lease checkpoints on the leader.

    Args:
        raft: holds the unapplied entries.
        machine: holds the leases.
        settings: whether to write checkpoints. Those of other leaders are always honoured and cleared.
        propose_as_leader: proposes a leader-only entry, valid for the current term.
    """

    def __init__(
        self,
        raft: RawNode,
        machine: StateMachine,
        settings: EngineSettings,
        propose_as_leader: Callable[[bytes, bytes, object, Done | None], None],
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._lessor = machine.lessor
        self._settings = settings
        self._propose_as_leader = propose_as_leader
        self._unvisited: list[Lease] = []
        """The leases not yet visited by the current sweep."""
        self._proposed: dict[int, object] = {}
        """The leases with a possibly unapplied checkpoint in the log, mapped to their latest batch."""
        self._is_proposing = False

    def tick(self) -> None:
        """Checkpoint the leases that are due in the next slice of the sweep."""
        if self._is_enabled and not self._is_proposing:
            if not self._unvisited:
                # The previous sweep has visited every lease, so start a new one.
                self._unvisited = self._lessor.all()
            leases = self._unvisited
            some = leases[-limits.LEASE_LIST_SLICE :]
            del leases[-limits.LEASE_LIST_SLICE :]
            self._propose(some, at_shutdown=False)

    def before_shutdown(self) -> None:
        """Checkpoint long leases now, even if not due. No lease is left with less than the grace period."""
        if self._is_enabled and self._lessor.promoted:
            self._propose(self._lessor.all()[: limits.LEASE_CHECKPOINTS_AT_SHUTDOWN_MAX], at_shutdown=True)

    def covers(self, lease_id: int) -> bool:
        """Return whether a renewal of this lease has to wait for :meth:`clear`."""
        return lease_id in self._lessor.checkpoints or lease_id in self._proposed

    def clear(self, lease_id: int, done: Callable[[errors.KvError | None], None]) -> None:
        """Clear the checkpoint of a lease that was just renewed. On :class:`NotLeaderError` the renewal is retried."""
        batch = self._proposed.get(lease_id)

        def applied(result: Result) -> None:
            if isinstance(result, errors.KvError):
                done(result if isinstance(result, errors.StoppedError) else errors.NotLeaderError())
            else:
                self._settle([lease_id], batch)
                done(None)

        self._propose_as_leader(
            log_records.LEASE_CHECKPOINT, log_records.encode_checkpoints([(lease_id, 0)]), None, applied
        )

    def deposed(self) -> None:
        """Reset after losing leadership. This term's entries are applied or overwritten before the next renewal."""
        self._unvisited = []
        self._proposed.clear()
        self._is_proposing = False

    @property
    def _is_enabled(self) -> bool:
        machine = self._machine
        return (
            self._settings.lease_checkpoints
            and self._raft.is_leader
            # Wait until an entry of this term is applied. Until then, a checkpoint from an earlier leader may still be
            # unapplied.
            and machine.applied_term == self._raft.term
            and knows_format_4(machine.membership.cluster_version)
        )

    def _due(self, lease: Lease, *, at_shutdown: bool) -> int:
        """Return the seconds to record for a lease; 0 if no checkpoint is due."""
        # A lease with a short TTL, as nearly all sessions have, needs no checkpoint unless this leader inherited it
        # from an earlier leader.
        is_short = lease.ttl <= limits.LEASE_GRACE_SECONDS and not lease.is_inherited
        if is_short or lease.expiry is None:
            return 0
        left = lease.expiry - self._machine.now
        if lease.is_inherited:
            # Do not record the election timeout that this leader added to the lease, because the next leader adds it
            # again.
            left -= self._settings.election_timeout_seconds
        recorded = self._lessor.checkpoints.get(lease.lease_id, lease.ttl)
        # A checkpoint is due once this share of the recorded time has passed. The share is larger for a lease's first
        # checkpoint, because that checkpoint has an extra cost: the lease's next renewal then needs a log write. Later
        # checkpoints add no such cost.
        share = limits.LEASE_CHECKPOINT_FIRST_SHARE if recorded == lease.ttl else limits.LEASE_CHECKPOINT_NEXT_SHARE
        if not at_shutdown and recorded - left < min(share * recorded, limits.LEASE_CHECKPOINT_SECONDS):
            return 0
        seconds = max(ceil(left), 1 if lease.is_inherited and not at_shutdown else limits.LEASE_GRACE_SECONDS)
        return seconds if seconds < recorded else 0

    def _propose(self, leases: Iterable[Lease], *, at_shutdown: bool) -> None:
        due = {lease.lease_id: seconds for lease in leases if (seconds := self._due(lease, at_shutdown=at_shutdown))}
        if due:
            for lease_id in self._being_revoked():
                # Skip a lease that is being revoked. A new lease could get the same ID before the checkpoint is
                # applied.
                due.pop(lease_id, None)
        if not due:
            return
        batch = object()
        self._proposed.update(dict.fromkeys(due, batch))
        self._is_proposing = True

        def applied(result: Result) -> None:
            self._is_proposing = False
            # After an error such as a timeout, the entry may still be applied, so its checkpoints stay marked as
            # proposed.
            if not isinstance(result, errors.KvError):
                self._settle(due, batch)

        self._propose_as_leader(
            log_records.LEASE_CHECKPOINT, log_records.encode_checkpoints(due.items()), None, applied
        )

    def _settle(self, lease_ids: Iterable[int], batch: object) -> None:
        for lease_id in lease_ids:
            if self._proposed.get(lease_id) is batch:
                self._proposed.pop(lease_id, None)

    def _being_revoked(self) -> Iterable[int]:
        log = self._raft.log
        return log_records.revoked_leases(log.slice(self._machine.applied_index + 1, log.last + 1))
