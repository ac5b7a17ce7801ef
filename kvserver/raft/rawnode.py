"""The Raft API: the algorithm plus its contract with the caller, which writes, sends and applies.

One iteration of the caller's loop::

    ready = node.ready()
    if ready is not None:
        send ready.messages; start writing ready.snapshot, .entries, .hard_state; apply ready.committed_entries
        node.applied_to(index of the last applied)
    ... once the write is durable: send ready.messages_after_persist; node.persisted(ready)

At most one ready is being persisted at a time. ``ready`` can still be called during that write, but returns only
immediate messages, committed entries and read states. New writes accumulate for the next batch (group commit). A
backlog larger than ``write_bytes_max`` is written in several batches, and each is acknowledged and applied on its own.

Two rules apply to the hard state. Its commit index is a hint, so a change to that alone is written once per tick,
together with any entries. However, a committed membership change is handed out only after a hard state that commits it
is durable. Otherwise a restarted member could revert to an older configuration and win an election with a majority that
is no longer valid. For the same reason, a member starts with every membership change but the last one committed, even
if its hard state has a lower commit index. Those changes also wait for a durable hard state.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvserver.raft.confchange import ConfChange, ConfChangeSingle, ConfChangeType
from kvserver.raft.config import Config
from kvserver.raft.core import Raft
from kvserver.raft.errors import check
from kvserver.raft.messages import (
    ConfState,
    Entry,
    EntryType,
    HardState,
    InitialState,
    Message,
    MessageType,
    Ready,
    Role,
    SoftState,
)
from kvserver.raft.tracker import ProgressStatus

ENTRY_MEMORY_BYTES = 140
"""Per-entry memory overhead: the object, its index, the bytes header and the list slot."""


class Status(NamedTuple):
    """A member's Raft status. ``progress`` describes all members on the leader and is empty elsewhere."""

    id: int
    term: int
    vote: int
    role: Role
    leader_id: int
    lead_transferee: int
    first_index: int
    last_index: int
    stable_index: int
    commit_index: int
    applied_index: int
    conf_state: ConfState
    progress: dict[int, ProgressStatus]


class RawNode(Raft):
    """A member's Raft node. Not thread-safe. No method blocks.

    Args:
        config: The node's settings.
        initial: The persisted state, or None on a member's first start.

    Attributes:
        write_bytes_max: The maximum size of ``Ready.entries``, or 0 for no limit. May be changed at any time.
    """

    def __init__(self, config: Config, initial: InitialState | None = None) -> None:
        if initial is None:
            initial = InitialState()
        super().__init__(config, initial)
        self._recorded = initial.hard_state
        """The hard state as of the last ready that had one."""
        self._durable_commit = initial.hard_state.commit
        self._outstanding: Ready | None = None
        self._soft_state = SoftState()
        self._commit_due = False
        self.write_bytes_max = 0

    # -- inputs ---------------------------------------------------------------------------------------------------

    def bootstrap(self, peers: Sequence[tuple[int, bytes]]) -> None:
        """Bootstrap a new cluster by starting the log with one committed membership change per initial member.

        Every initial member must call this once, on an empty log, with the same ``peers`` in the same order. The
        changes take effect immediately and are also returned as committed entries. They are all in the first ready. If
        a crash persists only some, nothing has been promised yet, and the member must be bootstrapped again on an empty
        log. Otherwise it would mistake the partial list for the whole cluster.

        Args:
            peers: The ID and context (see ``ConfChange.context``) of each initial member.
        """
        check(self.log.last == 0 and self.term == 0, "only an empty log can be bootstrapped")
        check(peers, "bootstrap requires at least one member")
        self._become_follower(1, 0)
        changes = [
            ConfChange((ConfChangeSingle(ConfChangeType.ADD_NODE, peer),), context=context) for peer, context in peers
        ]
        self.log.append([Entry(1, at + 1, EntryType.CONF_CHANGE, change.encode()) for at, change in enumerate(changes)])
        self.log.commit_to(len(changes))
        for change in changes:
            self.apply_conf_change(change)

    def campaign(self) -> None:
        """Start an election without waiting for a timeout, as soon as known membership changes are applied.

        A sole voter becomes leader in two readies: the first persists its term and vote, and the second holds its first
        entry as leader.
        """
        self._campaign_wanted = True
        self._transfer_ticks = 0

    def tick(self) -> None:
        """Advance the logical clock by one tick, the unit of the election timeout and the heartbeat interval."""
        super().tick()
        if self.log.commit > self._recorded.commit:
            self._commit_due = True

    def persisted(self, ready: Ready) -> None:
        """Report that the writes of ``ready`` are durable.

        Entries overwritten since they were handed out count neither as acknowledged by this member nor as ready to
        apply.
        """
        check(ready is self._outstanding, "the persisted ready is not the outstanding one")
        self._outstanding = None
        log = self.log
        if ready.snapshot is not None and ready.snapshot is log.snapshot:
            log.snapshot = None
        log.persisted()
        hard_state = ready.hard_state
        if hard_state is not None:
            self._durable_commit = hard_state.commit
            if hard_state.vote == self.id and hard_state.term == self.term:
                self._own_vote_is_durable()
        self._own_entries_are_durable()

    def applied_to(self, index: int) -> None:
        """Report that all entries up to ``index``, or the snapshot at that index, have been applied."""
        self.log.applied_to(index)

    def compact(self, index: int) -> None:
        """Discard log entries up to ``index``, which must be applied. Members that still need them get a snapshot."""
        self.log.compact(index)

    def bytes_after(self, index: int) -> int:
        """Estimate the memory used by the uncompacted entries after ``index``."""
        log = self.log
        after = max(index, log.offset)
        return log.bytes_bound(after, log.last) + ENTRY_MEMORY_BYTES * (log.last - after)

    def index_before(self, bytes_max: int) -> int:
        """Return the lowest index known to be followed by at most ``bytes_max`` bytes of data."""
        return self.log.index_before(bytes_max)

    # -- output ---------------------------------------------------------------------------------------------------

    def ready(self) -> Ready | None:
        """Return the caller's pending work, or None. See :class:`~kvserver.raft.messages.Ready`.

        Hot path: called once per batch, with no per-entry work (benchmark ``put``).
        """
        if self._campaign_wanted and not self._has_unapplied_conf_change():
            self._campaign_wanted = False
            if self.role is not Role.LEADER and self._is_promotable():
                self._campaign(transfer=self._transfer_ticks > 0)
        log = self.log
        if self.role is Role.LEADER:
            if self.conf_state.auto_leave:
                self._maybe_leave_joint()
            log.mark()
            if self._peers or self._appends_due:
                self._flush_appends()
            if self._reads.waiting:
                self._begin_read_round()
        ready = Ready()
        limit = log.committed_limit()
        if log.handed_committed < limit:
            # Compute the limit before the hard state is filled in below. If `_apply_limit` holds back a membership
            # change, it schedules a hard state write, which this `Ready` should include.
            limit = self._apply_limit(limit)
            if log.handed_committed < limit:
                config = self.config
                ready.committed_entries = log.take_committed(
                    limit, config.committed_entries_max, config.committed_bytes_max
                )
        if self._outstanding is None:
            self._fill_persistent(ready)
        if self._messages:
            ready.messages = self._messages
            self._messages = []
        if self._read_states:
            ready.read_states = self._read_states
            self._read_states = []
        soft_state = self._soft_state
        if soft_state.role is not self.role or soft_state.leader_id != self.leader_id:
            ready.soft_state = SoftState(self.leader_id, self.role)
            self._soft_state = ready.soft_state
        if ready.needs_persist or ready.committed_entries or ready.messages or ready.read_states or ready.soft_state:
            return ready
        return None

    def _fill_persistent(self, ready: Ready) -> None:
        """Add the state to persist, and the messages that must wait for it."""
        log = self.log
        recorded = self._recorded
        if log.snapshot is not None:
            ready.snapshot = log.snapshot
        entries = log.take_unstable(self.write_bytes_max)
        if entries:
            ready.entries = entries
        commit = min(log.commit, log.handed_stable)
        promised = recorded.term != self.term or recorded.vote != self.vote
        has_new_commit = self._commit_due and recorded.commit != commit
        # A snapshot is always written together with the hard state. The log before the snapshot will be deleted, and it
        # may hold the only copy of the latest hard state.
        if promised or ready.snapshot is not None or has_new_commit:
            ready.hard_state = HardState(self.term, self.vote, commit)
            self._recorded = ready.hard_state
        self._commit_due = False
        if self._after_persist:
            ready.messages_after_persist = self._take_promises()
        if entries or ready.hard_state or ready.snapshot or ready.messages_after_persist:
            ready.needs_persist = True
            self._outstanding = ready

    def _take_promises(self) -> list[Message]:
        """Return the messages that may be sent once the entries handed out so far are durable."""
        promises = self._after_persist
        self._after_persist = []
        written = self.log.handed_stable
        if written == self.log.last:
            return promises
        due = []
        for message in promises:
            if message.type is MessageType.APPEND_RESPONSE and not message.reject and message.index <= written:
                due.append(message)
            else:
                self._after_persist.append(message)
        return due

    def _apply_limit(self, limit: int) -> int:
        """Return the highest index up to ``limit`` that can be handed out to be applied.

        A membership change is held back until its commit is durable (see the module docstring). In that case the next
        ready includes the hard state.
        """
        log = self.log
        if log.conf_change_index <= self._durable_commit or log.conf_change_index <= log.handed_committed:
            return limit
        start = max(self._durable_commit, log.handed_committed) + 1
        if start > limit:
            return limit
        for entry in log.slice(start, limit + 1):
            if entry.type:
                if self._recorded.commit < entry.index:
                    self._commit_due = True
                return entry.index - 1
        return limit

    def status(self) -> Status:
        """Return a copy of this member's status."""
        log = self.log
        progress = {}
        if self.role is Role.LEADER:
            progress = {
                member: ProgressStatus(
                    one.match,
                    one.next,
                    one.state,
                    one.is_learner,
                    one.recent_active,
                    one.pending_snapshot,
                    one.inflight_count,
                    one.heartbeats,
                    one.was_active,
                )
                for member, one in self._progress.items()
            }
        return Status(
            self.id,
            self.term,
            self.vote,
            self.role,
            self.leader_id,
            self.lead_transferee,
            log.first,
            log.last,
            log.stable,
            log.commit,
            log.applied,
            self.conf_state,
            progress,
        )
