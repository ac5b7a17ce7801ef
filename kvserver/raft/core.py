"""The Raft algorithm: messages and ticks in, messages out. See Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm" (the paper) and Ongaro's thesis. Names follow etcd-io/raft.

Role transitions::

                 times out (pre-vote)             wins pre-vote              wins, durably voted for itself
    FOLLOWER ----------------------> PRE_CANDIDATE ----------> CANDIDATE ----------------------------> LEADER
        ^                                  |                       |                                     |
        +---- sees a leader or a higher term, loses, or (LEADER) hears no quorum, is removed ------------+

Invariants:

- ``term``, ``log.commit`` and ``log.applied`` never decrease, and a member votes at most once per term.
- A message that makes a promise (a vote or an append acknowledgement) is queued in ``_after_persist`` and sent only
  once the state behind the promise is durable. A vote request is also a promise: it asserts the candidate's own vote
  and the extent of its log. A candidate that lost those in a crash could be elected on the basis of entries it no
  longer has. A leader's messages are sent immediately.
- A leader counts itself only up to ``log.stable``, and a candidate counts its own vote only once it is durable.
- Only entries of the current term are committed by counting replicas (paper 5.4.2).
- A configuration takes effect when its entry is applied, and only one change is in flight at a time.
- A member knows that all membership changes in its log but the last are committed, even after a restart, and applies
  them before it campaigns. A candidate's or leader's configuration is therefore at most one change behind its log.
- A member found to lack what it acknowledged (a restored disk) raises ``RolledBackError`` and must stop.

``step`` and ``propose`` do not send appends; they only mark them as due. :meth:`Raft._flush_appends` runs once per
``Ready`` and sends each member as much as its inflight window allows. Proposals and acknowledgements that arrive
together therefore cost one message per member.

This module must not use a clock, a disk, a socket, set or hash order, or any randomness except the injected source.
``rawnode`` defines the application's obligations.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import repeat

from kvserver.raft.confchange import ConfChange, apply_change, check_conf_state
from kvserver.raft.config import Config
from kvserver.raft.errors import (
    ConfChangeError,
    ConfChangePendingError,
    InvariantError,
    NotLeaderError,
    ProposalDroppedError,
    RolledBackError,
    TransferringError,
    UncommittedLimitError,
    check,
)
from kvserver.raft.log import ENTRY_OVERHEAD_BYTES, RaftLog
from kvserver.raft.messages import (
    Acknowledged,
    ConfState,
    Entry,
    EntryType,
    InitialState,
    Message,
    MessageType,
    ReadState,
    Role,
    Snapshot,
)
from kvserver.raft.quorum import VoteResult, joint_index, joint_vote
from kvserver.raft.reads import ReadRounds
from kvserver.raft.tracker import FollowerProgress, ProgressState


class Raft:
    """One member's Raft state machine: its role, its log and its view of its peers.

    Use :class:`~kvserver.raft.rawnode.RawNode`, which adds the persistence contract.
    """

    def __init__(self, config: Config, initial: InitialState) -> None:
        hard_state = initial.hard_state
        self.config = config
        self.id = config.id
        self.log = RaftLog(initial)
        check(hard_state.term >= self.log.last_term, "the initial term is lower than the last entry's term")
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.role = Role.FOLLOWER
        self.leader_id = 0
        self.conf_state = initial.snapshot.conf_state
        check_conf_state(self.conf_state)
        self.lead_transferee = 0
        """Leader only: the target of the current leadership transfer."""
        self.leader_commit_index = 0
        """The highest commit index that a heartbeat has announced. This member may not have that entry."""
        self.is_unheard = False
        """Whether the last heartbeat said that the leader has not heard from this member for an election timeout."""

        self._logger = config.logger
        self._progress: dict[int, FollowerProgress] = {}
        self._peers: list[int] = []
        self._votes: dict[int, bool] = {}
        self._witnessed: dict[int, Acknowledged] = {}
        """The terms, votes and entries that this member has seen each peer acknowledge, to detect rolled-back disks.

        This record is deliberately not persisted. If all members' disks are restored together, no member then reports
        another as rolled back, and the cluster can start.
        """
        self._committed_elsewhere = (0, 0)
        """Term and index of an entry that another member reported as committed."""
        self._reads = ReadRounds()
        self._election_elapsed = 0
        self._heartbeat_elapsed = 0
        self._election_timeout = 0
        self._pending_conf_index = 0
        """Leader only: no membership change is proposed until this index is applied."""
        self._term_start = 0
        """Leader only: the index of the first entry of this term."""
        self._appends_due = False
        """Leader only: whether there may be entries or a commit index that have not been sent yet."""
        self._campaign_wanted = False
        """Whether to start an election as soon as all membership changes known to be committed are applied."""
        self._transfer_ticks = 0
        """The ticks left before this member abandons a postponed campaign that a leadership transfer requested.

        A campaign is postponed while a committed membership change is waiting to be applied. The value is 0 for a
        campaign that no transfer requested.
        """
        self._bytes_allowed = 0
        """Leader only: the value of ``log.bytes_total`` above which proposals are rejected."""
        self._bytes_ceiling = -1
        """Equals ``_bytes_allowed`` while this member accepts proposals, and -1 otherwise.

        One comparison in :meth:`propose` thus checks both the size limit and the right to propose.
        """

        self._messages: list[Message] = []
        self._after_persist: list[Message] = []
        self._read_states: list[ReadState] = []
        self._handlers: dict[MessageType, Callable[[Message], None]] = {
            MessageType.APPEND: self._on_append,
            MessageType.APPEND_RESPONSE: self._on_append_response,
            MessageType.HEARTBEAT: self._on_heartbeat,
            MessageType.HEARTBEAT_RESPONSE: self._on_heartbeat_response,
            MessageType.VOTE: self._on_vote,
            MessageType.VOTE_RESPONSE: self._on_vote_response,
            MessageType.PRE_VOTE: self._on_vote,
            MessageType.PRE_VOTE_RESPONSE: self._on_vote_response,
            MessageType.SNAPSHOT: self._on_snapshot,
            MessageType.READ_INDEX: self._on_read_index,
            MessageType.READ_INDEX_RESPONSE: self._on_read_index_response,
            MessageType.TIMEOUT_NOW: self._on_timeout_now,
        }
        self._rebuild_progress()
        self._reset(self.term)

    # -- queries --------------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this member considers itself the leader."""
        return self.role is Role.LEADER

    @property
    def commit_index(self) -> int:
        """The highest index known to be committed."""
        return self.log.commit

    @property
    def applied_index(self) -> int:
        """The highest index reported applied."""
        return self.log.applied

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this leader has committed an entry of its term, so that its commit index is current (thesis 6.4)."""
        return self.role is Role.LEADER and self.log.commit >= self._term_start

    def first_index(self) -> int:
        """Return the index of the first uncompacted entry."""
        return self.log.first

    def last_index(self) -> int:
        """Return the index of the last entry."""
        return self.log.last

    def reads_are_local(self) -> bool:
        """Return whether local reads are linearizable: this member is the only voter and an up-to-date leader."""
        return self.has_committed_in_term and self._is_only_voter()

    def can_read_index(self) -> bool:
        """Return whether a leader is known, which :meth:`read_index` requires."""
        return self.leader_id != 0

    # -- rolled-back disks ----------------------------------------------------------------------------------------

    def acknowledged_by(self, member: int) -> Acknowledged:
        """Return the term, vote and entries that this member, since its own start, has seen ``member`` acknowledge."""
        log = self.log
        known = self._witnessed.get(member, Acknowledged())._replace(committed=(log.term(log.commit), log.commit))
        progress = self._progress.get(member)
        if progress is None or not progress.match:
            return known
        return known.merged(Acknowledged(self.term, False, min(progress.match, log.commit)))

    def check_acknowledged(self, witness: int, known: Acknowledged) -> None:
        """Check that this member still has the state that a peer, the witness, has seen it acknowledge.

        ``known`` is the result of the witness's :meth:`acknowledged_by`. From now on, this member votes only for
        candidates that have the witness's committed entries. A candidate without those entries normally cannot win, but
        it could with the vote of a member whose disk was rolled back unnoticed.

        Raises:
            RolledBackError: This member has lost an entry, a term or a vote.
        """
        self._committed_elsewhere = max(self._committed_elsewhere, known.committed)
        # The entry at `known.log_index` may have been committed because this member acknowledged it. If this member has
        # lost the entry, it could help to elect a leader that lacks a committed entry.
        if self.log.last < known.log_index:
            raise RolledBackError(
                f"this member acknowledged entry {known.log_index} to member {witness:x}, but its log ends at "
                f"{self.log.last}"
            )
        # A member that has forgotten its term or its vote could vote twice in one term, and so elect two leaders.
        if (self.term, self.vote != 0) < (known.term, known.has_voted):
            raise RolledBackError(f"this member lost its state of term {known.term}, seen by member {witness:x}")

    def _witness(self, member: int, known: Acknowledged) -> None:
        self._witnessed[member] = known.merged(self._witnessed.get(member, known))

    # -- proposals ------------------------------------------------------------------------------------------------

    def propose(self, data: bytes) -> int:
        """Propose an entry by appending it to the leader's log.

        Hot path: called once per client write (benchmark ``put``). Nothing is sent or written until the next ``ready``.

        Returns:
            The entry's index.

        Raises:
            NotLeaderError: This member is not the leader. See the error's ``leader_id``.
            ProposalDroppedError: The proposal cannot be accepted now. The subclass gives the reason.
        """
        log = self.log
        total = log.bytes_total + len(data)
        if total > self._bytes_ceiling:
            return self._propose_slow_path([data])
        log.bytes_total = total
        entries = log.entries
        index = log.offset + len(entries) + 1
        entries.append(Entry(self.term, index, 0, data))
        return index

    def propose_batch(self, datas: Sequence[bytes]) -> int:
        """Atomically propose one entry for each item of ``datas``.

        Returns:
            The index of the first entry. The others follow consecutively.

        Raises:
            NotLeaderError, ProposalDroppedError: As for :meth:`propose`.
        """
        if not datas:
            raise ValueError("cannot propose an empty batch")
        log = self.log
        total = log.bytes_total + sum(map(len, datas))
        if total > self._bytes_ceiling:
            return self._propose_slow_path(datas)
        log.bytes_total = total
        index = log.last + 1
        log.entries.extend(map(Entry, repeat(self.term), range(index, index + len(datas)), repeat(0), datas))
        return index

    def propose_conf_change(self, change: ConfChange) -> int:
        """Propose a membership change by appending it to the leader's log.

        Returns:
            The entry's index.

        Raises:
            ConfChangeError: The change is invalid for the current configuration.
            ConfChangePendingError: An earlier change has not been applied yet.
            NotLeaderError, ProposalDroppedError: As for :meth:`propose`.
        """
        self._check_accepting()
        # Only one change may be pending at a time. Configurations that are two changes apart can have disjoint
        # majorities, which could each elect a leader.
        if self._pending_conf_index > self.log.applied:
            raise ConfChangePendingError(f"the membership change at {self._pending_conf_index} is not applied yet")
        apply_change(self.conf_state, change)
        self._append_own([Entry(0, 0, EntryType.CONF_CHANGE, change.encode())])
        self._pending_conf_index = self.log.last
        return self.log.last

    def _propose_slow_path(self, datas: Sequence[bytes]) -> int:
        """Slow path: accept or reject a proposal that failed the hot path's check.

        Committing entries makes room for more proposals. The size limit, ``_bytes_allowed``, is recomputed here instead
        of at each commit, so that the computation runs rarely.
        """
        self._check_accepting()
        log = self.log
        self._bytes_allowed = max(self._bytes_allowed, log.bytes_until(log.commit) + self.config.uncommitted_bytes_max)
        self._update_accepting()
        # Reject proposals that would exceed the limit on uncommitted bytes, unless the whole log is committed. Without
        # that exception, a proposal that is larger than the limit could never succeed.
        if log.bytes_total + sum(map(len, datas)) > self._bytes_ceiling and log.last > log.commit:
            uncommitted = log.bytes_total - self._bytes_allowed + self.config.uncommitted_bytes_max
            raise UncommittedLimitError(f"too much uncommitted data: {uncommitted} bytes are not yet committed")
        index = log.last + 1
        self._append_own([Entry(0, 0, EntryType.NORMAL, data) for data in datas])
        return index

    def _check_accepting(self) -> None:
        if self.role is not Role.LEADER:
            raise NotLeaderError(self.leader_id)
        if self.lead_transferee:
            raise TransferringError(f"leadership is being transferred to {self.lead_transferee:x}")
        if self.id not in self._progress:
            raise ProposalDroppedError("this member was removed")

    def _append_own(self, entries: Sequence[Entry]) -> None:
        """Append entries as the leader, assigning their term and index."""
        last = self.log.last
        term = self.term
        self.log.append([Entry(term, last + 1 + at, entry.type, entry.data) for at, entry in enumerate(entries)])

    # -- messages -------------------------------------------------------------------------------------------------

    def step(self, message: Message) -> None:
        """Process a message from another member."""
        if message.to_id != self.id:
            self._logger.warning("%x ignored a message addressed to %x", self.id, message.to_id)
            return
        term = message.term
        if term == 0:
            # A read index request is the only message without a term, because the leader of any term may serve it.
            if message.type is not MessageType.READ_INDEX:
                self._logger.warning("%x ignored a %s without a term", self.id, message.type.name)
                return
        elif term > self.term:
            if not self._take_higher_term(message):
                return
        elif term < self.term:
            # A message from an earlier term must not reach its handler, or a deposed leader could overwrite entries.
            self._respond_to_lower_term(message)
            return
        self._handlers[message.type](message)

    def _take_higher_term(self, message: Message) -> bool:
        """Adopt a message's higher term, unless the term is only proposed in a pre-vote or would disrupt a leader.

        Returns:
            Whether the message still needs to be handled.
        """
        kind = message.type
        if kind is MessageType.VOTE or kind is MessageType.PRE_VOTE:
            is_leadership_transfer = message.force
            if (
                self.config.check_quorum
                and not is_leadership_transfer
                and self.leader_id
                and self._election_elapsed < self.config.election_ticks
            ):
                # This member has heard from a leader within the shortest election timeout. Ignoring the request keeps a
                # removed or partitioned member from deposing that leader (thesis 4.2.3).
                self._logger.debug("%x ignored a %s of %x: it has a leader", self.id, kind.name, message.from_id)
                return False
            if kind is MessageType.PRE_VOTE:
                # A pre-vote only proposes its term, so this member responds without adopting that term.
                return True
            self._become_follower(message.term, 0)
        elif kind is MessageType.PRE_VOTE_RESPONSE and not message.reject:
            # A granted pre-vote carries the term that this member proposed. The member enters that term only after a
            # quorum has granted the pre-vote.
            return True
        elif kind in (MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT):
            self._become_follower(message.term, message.from_id)
        else:
            self._become_follower(message.term, 0)
        return True

    def _respond_to_lower_term(self, message: Message) -> None:
        """Respond to a message from an earlier term if ignoring it would leave the sender stuck."""
        kind = message.type
        if kind is MessageType.APPEND or kind is MessageType.HEARTBEAT:
            # Tell the sender about the higher term, so that it steps down as leader. This is needed even if no newer
            # leader exists: a member that raised its term during a partition can rejoin only through a new election,
            # and the others ignore its vote requests while they have a leader.
            self._promise(MessageType.APPEND_RESPONSE, message.from_id)
        elif kind is MessageType.PRE_VOTE:
            self._reject_vote(MessageType.PRE_VOTE_RESPONSE, message.from_id)
        elif kind is MessageType.VOTE:
            self._reject_vote(MessageType.VOTE_RESPONSE, message.from_id)

    def _promise(
        self,
        kind: MessageType,
        to_id: int,
        *,
        term: int = 0,
        index: int = 0,
        log_term: int = 0,
        reject: bool = False,
        reject_hint: int = 0,
        force: bool = False,
    ) -> None:
        """Queue a message to be sent once the current state is durable."""
        self._after_persist.append(
            Message(
                kind,
                to_id,
                self.id,
                term or self.term,
                index=index,
                log_term=log_term,
                reject=reject,
                reject_hint=reject_hint,
                force=force,
            )
        )

    # -- roles ----------------------------------------------------------------------------------------------------

    def _reset(self, term: int) -> None:
        """Reset the per-role state, and the per-term state if the term changes."""
        for member in self._peers:
            self._witnessed[member] = self.acknowledged_by(member)
        # The vote is cleared only in a new term. Otherwise this member could vote twice in the same term.
        if term != self.term:
            check(term > self.term, "the term must not decrease")
            self.term = term
            self.vote = 0
            self._campaign_wanted = False
            # Drop the messages of earlier terms that are still waiting for a disk write. A new leader may overwrite the
            # unwritten entries, and an old response would then acknowledge entries that were never stored.
            self._after_persist = [message for message in self._after_persist if message.term >= term]
        self.leader_id = 0
        self.is_unheard = False
        self._election_elapsed = 0
        self._heartbeat_elapsed = 0
        self._draw_election_timeout()
        self._votes = {}
        self._reads.clear()
        self.lead_transferee = 0
        self._pending_conf_index = 0
        self._bytes_ceiling = -1
        self._appends_due = False
        last = self.log.last
        for member, progress in self._progress.items():
            fresh = FollowerProgress(0, last + 1, is_learner=progress.is_learner)
            if member == self.id:
                fresh.match = self.log.stable
                fresh.recent_active = True
            self._progress[member] = fresh

    def _become_follower(self, term: int, leader_id: int) -> None:
        was_leader = self.role is Role.LEADER
        self.role = Role.FOLLOWER
        self._reset(term)
        self.leader_id = leader_id
        if was_leader:
            self._logger.info("%x stepped down to follower at term %d", self.id, term)
        else:
            self._logger.debug("%x follows %x at term %d", self.id, leader_id, term)

    def _become_pre_candidate(self) -> None:
        check(self.role is not Role.LEADER, "a leader cannot ask for pre-votes")
        # Neither the term nor the vote changes, so a member that cannot win disrupts no leader (thesis 9.6).
        self.role = Role.PRE_CANDIDATE
        self._votes = {}
        self.leader_id = 0
        self._election_elapsed = 0
        self._logger.info("%x became pre-candidate at term %d", self.id, self.term)

    def _become_candidate(self) -> None:
        check(self.role is not Role.LEADER, "a leader cannot become a candidate")
        self.role = Role.CANDIDATE
        self._reset(self.term + 1)
        self.vote = self.id
        self._logger.info("%x became candidate at term %d", self.id, self.term)

    def _become_leader(self) -> None:
        check(self.role is Role.CANDIDATE, "only a candidate can become leader")
        self.role = Role.LEADER
        self._reset(self.term)
        self.leader_id = self.id
        own = self._progress[self.id]
        own.become_replicate()
        # Block new membership changes until the whole existing log is applied. It may contain a change from an earlier
        # leader, and only one change may be pending at a time.
        self._pending_conf_index = self.log.last
        self._append_own([Entry(0, 0, EntryType.NORMAL, b"")])
        self._term_start = self.log.last
        self._bytes_allowed = self.log.bytes_total + self.config.uncommitted_bytes_max
        self._update_accepting()
        self._appends_due = True
        self._logger.info("%x became leader at term %d", self.id, self.term)

    def _update_accepting(self) -> None:
        accepting = self.role is Role.LEADER and not self.lead_transferee and self.id in self._progress
        self._bytes_ceiling = self._bytes_allowed if accepting else -1

    # -- time -----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        self._election_elapsed += 1
        if self.role is not Role.LEADER:
            if self._campaign_wanted and self._transfer_ticks:
                self._transfer_ticks -= 1
                self._campaign_wanted = self._transfer_ticks > 0
            if self._election_elapsed < self._election_timeout:
                return
            if self._is_promotable():
                self._election_elapsed = 0
                self._campaign()
            elif self.leader_id:
                # A learner never campaigns, so it would follow an unresponsive leader forever. Forgetting the leader
                # lets the learner tell its clients that it has no leader.
                self.forget_leader(self.leader_id, 0)
            return
        self._heartbeat_elapsed += 1
        for member in self._peers:
            self._progress[member].silent_ticks += 1
        if self._election_elapsed >= self.config.election_ticks:
            self._election_elapsed = 0
            if self.config.check_quorum and not self._quorum_is_active():
                self._logger.warning("%x stepped down: no quorum was active within the election timeout", self.id)
                self._become_follower(self.term, 0)
                return
            if self.lead_transferee:
                self._logger.warning("%x aborted the leadership transfer to %x", self.id, self.lead_transferee)
                self._abort_transfer()
        if self._heartbeat_elapsed >= self.config.heartbeat_ticks:
            self._heartbeat_elapsed = 0
            self._broadcast_heartbeat()

    def _quorum_is_active(self) -> bool:
        """Return whether a quorum has responded since the last call."""
        active = {}
        for member, progress in self._progress.items():
            active[member] = progress.recent_active
            progress.was_active = progress.recent_active
            if member != self.id:
                progress.recent_active = False
        return self._tally(active) is VoteResult.WON

    # -- elections ------------------------------------------------------------------------------------------------

    def _is_promotable(self) -> bool:
        own = self._progress.get(self.id)
        # Only a voter may campaign, and not while it is installing a snapshot (`applied < offset`). As the leader, it
        # would have to serve state that it has not loaded yet, and send that state to other members.
        return own is not None and not own.is_learner and self.log.applied >= self.log.offset

    def _is_only_voter(self) -> bool:
        state = self.conf_state
        return state.voters == (self.id,) and not state.voters_outgoing

    def _tally(self, votes: dict[int, bool]) -> VoteResult:
        return joint_vote(self.conf_state.voters, self.conf_state.voters_outgoing, votes)

    def _has_unapplied_conf_change(self) -> bool:
        """Return whether a membership change is known to be committed but has not been applied yet."""
        log = self.log
        if log.conf_change_index <= log.applied or log.commit <= log.applied:
            return False
        start = max(log.applied, log.offset) + 1
        return any(entry.type for entry in log.slice(start, log.commit + 1))

    def _campaign(self, *, transfer: bool = False) -> None:
        """Start an election, preceded by a pre-vote unless this is a leadership transfer."""
        self._campaign_wanted = False
        if self._has_unapplied_conf_change():
            # The campaign must wait, because the unapplied change may take away this member's right to vote or alter
            # which members form a majority.
            self._logger.info("%x cannot campaign until its pending membership change is applied", self.id)
            self._campaign_wanted = transfer
            # For a leadership transfer, give up the postponed campaign after half an election timeout. The leader
            # cancels the transfer after a full timeout, and a campaign after that would depose it needlessly.
            self._transfer_ticks = self.config.election_ticks // 2 if transfer else 0
            return
        if self.config.pre_vote and not transfer:
            self._become_pre_candidate()
            # A pre-vote is not binding, so this member counts its own pre-vote without waiting for a disk write.
            self._record_own_vote()
            if self.role is Role.PRE_CANDIDATE:
                self._ask_for_pre_votes()
        else:
            self._ask_for_votes(transfer=transfer)

    def _ask_for_pre_votes(self) -> None:
        log = self.log
        for member in self._voters_but_self():
            self._messages.append(
                Message(MessageType.PRE_VOTE, member, self.id, self.term + 1, index=log.last, log_term=log.last_term)
            )
        # Draw a new timeout, so that a split vote does not repeat (paper 5.2).
        self._draw_election_timeout()

    def _ask_for_votes(self, *, transfer: bool) -> None:
        self._become_candidate()
        log = self.log
        for member in self._voters_but_self():
            self._promise(MessageType.VOTE, member, index=log.last, log_term=log.last_term, force=transfer)

    def _draw_election_timeout(self) -> None:
        ticks = self.config.election_ticks
        self._election_timeout = ticks + self.config.rng.randrange(0, ticks)

    def _voters_but_self(self) -> list[int]:
        state = self.conf_state
        return [member for member in sorted({*state.voters, *state.voters_outgoing}) if member != self.id]

    def _own_vote_is_durable(self) -> None:
        """Count the candidate's own vote now that it is durable."""
        if self.role is Role.CANDIDATE:
            self._record_own_vote()

    def _record_own_vote(self) -> None:
        """Count this member's vote in its own election.

        The member votes against itself if it lacks an entry that a peer has reported as committed, because as the
        leader it would overwrite that entry. See :meth:`check_acknowledged`.
        """
        term, index = self._committed_elsewhere
        has_committed = (self.log.last_term, self.log.last) >= (term, index)
        if not has_committed:
            self._logger.info("%x cannot lead: it lacks entry %d, which another member has committed", self.id, index)
        self._record_vote(self.id, granted=has_committed)

    def _on_vote(self, message: Message) -> None:
        candidate = message.from_id
        pre_vote = message.type is MessageType.PRE_VOTE
        response_type = MessageType.PRE_VOTE_RESPONSE if pre_vote else MessageType.VOTE_RESPONSE
        if not pre_vote:
            self._witness(candidate, Acknowledged(message.term, has_voted=True))
        # One vote per term prevents two leaders in that term (paper 5.2). A pre-vote for a later term is not binding,
        # so a vote in the current term does not rule it out.
        can_vote = (
            self.vote == candidate or (not self.vote and not self.leader_id) or (pre_vote and message.term > self.term)
        )
        # Require the candidate's log to reach the latest entry that peers have reported as committed. Comparing it with
        # this member's log is not enough: a disk restored from an old copy may lack that entry too.
        has_committed = (message.log_term, message.index) >= self._committed_elsewhere
        # A candidate whose log is behind this member's may lack committed entries, and would overwrite them as the
        # leader (paper 5.4.1). A learner votes too, because it may have been promoted without knowing it yet.
        if can_vote and has_committed and self.log.is_up_to_date(message.index, message.log_term):
            self._promise(response_type, candidate, term=message.term)
            if not pre_vote:
                self._election_elapsed = 0
                self.vote = candidate
            self._logger.debug("%x granted %x its %s for term %d", self.id, candidate, message.type.name, message.term)
        else:
            self._reject_vote(response_type, candidate)

    def _reject_vote(self, response_type: MessageType, candidate: int) -> None:
        """Reject a vote request, including the commit index in the response.

        A candidate that does not know that a membership change is committed asks the removed members for votes. If
        their logs are longer, their rejections would block it forever, although they cannot be elected themselves. The
        commit index lets the candidate apply the change and ask the right members.
        """
        commit = self.log.commit
        self._promise(response_type, candidate, reject=True, index=commit, log_term=self.log.term(commit))

    def _on_vote_response(self, message: Message) -> None:
        if message.type is MessageType.VOTE_RESPONSE and not message.reject:
            self._witness(message.from_id, Acknowledged(message.term, has_voted=True))
        # Count only responses that belong to the current phase, pre-vote or vote. A member can grant pre-votes to
        # several candidates, so counting them as votes could elect two leaders.
        expected = MessageType.PRE_VOTE_RESPONSE if self.role is Role.PRE_CANDIDATE else MessageType.VOTE_RESPONSE
        if self.role not in (Role.PRE_CANDIDATE, Role.CANDIDATE) or message.type is not expected:
            return
        if expected is MessageType.PRE_VOTE_RESPONSE and not message.reject and message.term != self.term + 1:
            # This pre-vote was granted for an earlier campaign, and says nothing about the current one.
            return
        # Advance the commit index to the voter's, which a rejection reports. Do so only if both logs have the same term
        # at that index, or this member would commit entries that conflict with the voter's.
        if message.reject and message.log_term and self.log.matches(message.index, message.log_term):
            self.log.commit_to(message.index)
        self._record_vote(message.from_id, granted=not message.reject)

    def _record_vote(self, voter: int, *, granted: bool) -> None:
        self._votes.setdefault(voter, granted)
        result = self._tally(self._votes)
        if result is VoteResult.LOST:
            self._become_follower(self.term, 0)
        elif result is VoteResult.WON:
            if self.role is Role.CANDIDATE:
                self._become_leader()
            else:
                self._ask_for_votes(transfer=False)

    def _on_timeout_now(self, message: Message) -> None:
        if self.role is not Role.FOLLOWER or not self._is_promotable():
            return
        self._logger.info("%x starts an election: %x is transferring leadership", self.id, message.from_id)
        self._campaign(transfer=True)

    def forget_leader(self, leader_id: int, campaign_ticks: int) -> None:
        """Stop following a leader before the election timeout, given external evidence that it has failed.

        A follower without a leader grants pre-votes immediately, so a quorum of such followers elects a new leader
        without delay. A false alarm only costs time: a live leader is followed again on its next message.

        Args:
            leader_id: The suspected leader. Does nothing if another member is the leader.
            campaign_ticks: Campaign after this many ticks, unless a message from a leader arrives first.
        """
        if self.role is Role.FOLLOWER and self.leader_id == leader_id:
            self._logger.info("%x forgets its leader %x, which appears to be down", self.id, leader_id)
            self.leader_id = 0
            self._election_elapsed = max(0, self._election_timeout - campaign_ticks)

    # -- following ------------------------------------------------------------------------------------------------

    def _follow(self, leader_id: int) -> None:
        """Accept ``leader_id`` as the leader of the current term."""
        if self.role is Role.LEADER or (self.leader_id and self.leader_id != leader_id):
            raise InvariantError(f"{self.leader_id:x} and {leader_id:x} are both leaders in term {self.term}")
        if self.role is not Role.FOLLOWER:
            self._become_follower(self.term, leader_id)
        self.leader_id = leader_id
        self._election_elapsed = 0

    def _on_append(self, message: Message) -> None:
        self._follow(message.from_id)
        log = self.log
        is_commit_update = message.force and not message.entries
        if is_commit_update and log.matches(message.index, message.log_term):
            # This append only announces a new commit index. Commit no further than `message.index`, up to which the
            # logs are known to agree. Send no response, because there are no new entries to acknowledge.
            log.commit_to(min(message.commit, message.index))
            return
        # If the append starts before this member's commit index, the entries to compare it with may be compacted.
        # Committed entries always match the leader's, so tell the leader to continue from the commit index.
        if message.index < log.commit:
            self._promise(MessageType.APPEND_RESPONSE, message.from_id, index=log.commit)
            return
        # The log accepts the entries only if the entry before them has the same term as on the leader. Otherwise they
        # would extend a history that differs from the leader's (paper 5.3).
        last_new = log.maybe_append(message.index, message.log_term, message.entries)
        if last_new is not None:
            # Entries after `last_new` have not been compared with the leader's and may conflict, so they must not be
            # committed.
            log.commit_to(min(message.commit, last_new))
            self._promise(MessageType.APPEND_RESPONSE, message.from_id, index=last_new)
            return
        # Reject the append, with a hint: the highest index at which the two logs can still match. The hint lets the
        # leader skip a whole term of conflicting entries at a time (end of paper 5.3).
        hint, hint_term = log.conflict_by_term(min(message.index, log.last), message.log_term)
        self._promise(
            MessageType.APPEND_RESPONSE,
            message.from_id,
            index=message.index,
            reject=True,
            reject_hint=hint,
            log_term=hint_term,
        )

    def _on_heartbeat(self, message: Message) -> None:
        leader, log, commit = message.from_id, self.log, message.commit
        # Fail if the entry at `commit` is missing or has the wrong term. The leader names only entries that this member
        # has acknowledged, so either case means that the disk was reset to an older state. Without the term check, this
        # member could commit old entries that a leader has since replaced. A `log_term` of 0 means that the term is
        # unknown, and skips that check.
        if commit > log.last or (commit > log.offset and message.log_term not in (0, log.term(commit))):
            raise RolledBackError(f"this member's log lacks entry {commit}, which it acknowledged to member {leader:x}")
        may_overtake = message.force
        # Reset the election timer (in `_follow`) only for heartbeats that are delivered in order with appends. Those
        # sent to confirm reads can bypass stuck appends, and would keep a leader that cannot replicate from being
        # replaced.
        if not may_overtake:
            self._follow(leader)
        self._witness(leader, Acknowledged(message.term, True, message.index))
        self.leader_commit_index = max(self.leader_commit_index, message.index)
        self.is_unheard = message.reject
        log.commit_to(commit)
        self._messages.append(
            Message(
                MessageType.HEARTBEAT_RESPONSE, leader, self.id, self.term, force=may_overtake, context=message.context
            )
        )

    def _on_snapshot(self, message: Message) -> None:
        self._follow(message.from_id)
        snapshot = message.snapshot
        if snapshot is None:
            self._logger.warning("%x ignored an empty snapshot message from %x", self.id, message.from_id)
            return
        self._maybe_restore(snapshot)
        # If the snapshot was restored, the commit index is now the snapshot's index, so this response acknowledges the
        # snapshot. `_promise` holds the response back until the snapshot is durable.
        self._promise(MessageType.APPEND_RESPONSE, message.from_id, index=self.log.commit)

    def _maybe_restore(self, snapshot: Snapshot) -> bool:
        log = self.log
        # Restoring an outdated snapshot would move the commit index and the state backwards.
        if snapshot.index <= log.commit:
            return False
        # If the log already has the snapshot's last entry, just commit up to that entry. Restoring the snapshot would
        # discard later entries that this member may have acknowledged. The entry's term must match too, or this member
        # would commit its own conflicting entries in place of the snapshot's.
        if log.matches(snapshot.index, snapshot.term):
            log.commit_to(snapshot.index)
            return False
        check_conf_state(snapshot.conf_state)
        log.restore(snapshot)
        self._switch_config(snapshot.conf_state)
        self._logger.info("%x restores the snapshot of index %d, term %d", self.id, snapshot.index, snapshot.term)
        return True

    # -- leading: replication -------------------------------------------------------------------------------------

    def _flush_appends(self) -> None:
        """Send each member as many appends as its inflight window allows."""
        self._appends_due = False
        log = self.log
        last, commit = log.last, log.commit
        for member in self._peers:
            progress = self._progress[member]
            while (
                progress.next <= last
                or progress.sent_commit < commit
                or progress.maybe_lost
                or progress.state is not ProgressState.REPLICATE
            ) and self._send_append(member, progress):
                pass

    def _send_append(self, member: int, progress: FollowerProgress) -> bool:
        """Send one append or a snapshot, unless replication to the member is paused. Return True for an append."""
        config = self.config
        log = self.log
        if progress.is_paused(config.inflight_messages_max, config.inflight_bytes_max):
            return False
        last = log.last
        start = progress.next
        previous = start - 1
        if previous < log.offset:
            return self._send_snapshot(member, progress)
        entries: list[Entry] = []
        size = 0
        if start <= last:
            entries, size = log.slice_bounded(start, last + 1, config.message_bytes_max, ENTRY_OVERHEAD_BYTES)
        is_commit_update = not entries and progress.state is ProgressState.REPLICATE and not progress.maybe_lost
        self._messages.append(
            Message(
                MessageType.APPEND,
                member,
                self.id,
                self.term,
                index=previous,
                log_term=log.term(previous),
                commit=log.commit,
                force=is_commit_update,
                entries=entries,
            )
        )
        progress.sent(previous + len(entries), len(entries), size)
        progress.sent_commit = log.commit
        return True

    def _send_snapshot(self, member: int, progress: FollowerProgress) -> bool:
        log = self.log
        if not progress.recent_active:
            # The member appears to be down, so an expensive transfer would be wasted.
            return False
        index = log.applied
        check(index >= log.offset, "unapplied entries were compacted")
        # This snapshot is only metadata. The application sends the state itself, as of this index or a later one.
        snapshot = Snapshot(index, log.term(index), self.conf_state)
        self._messages.append(Message(MessageType.SNAPSHOT, member, self.id, self.term, snapshot=snapshot))
        progress.become_snapshot(index)
        self._logger.info("%x sends %x a snapshot of index %d", self.id, member, index)
        return False

    def _on_append_response(self, message: Message) -> None:
        progress = self._sender_progress(message)
        if progress is None:
            return
        progress.recent_active = True
        progress.silent_ticks = 0
        log = self.log
        if message.reject:
            hint = min(message.reject_hint, log.last)
            # Move the retry position back past the leader's entries whose term is above `message.log_term` (0 if
            # unknown). The follower has no such terms up to `hint`, so trying those entries would only cause more
            # rejections.
            if message.log_term:
                hint, _ = log.conflict_by_term(hint, message.log_term)
            if progress.maybe_decrease(message.index, hint):
                if progress.state is ProgressState.REPLICATE:
                    progress.become_probe()
                self._appends_due = True
            return
        if message.index > log.last:
            raise InvariantError(f"{message.from_id:x} acknowledged {message.index}, but the last entry is {log.last}")
        was_paused = progress.is_paused(self.config.inflight_messages_max, self.config.inflight_bytes_max)
        advanced = progress.maybe_update(message.index)
        if progress.state is ProgressState.PROBE:
            if advanced or progress.match == message.index:
                progress.become_replicate()
        elif progress.state is ProgressState.SNAPSHOT:
            if progress.match >= log.offset:
                # The member has caught up to the entries that the leader still has, so normal replication can resume.
                progress.become_probe()
                progress.become_replicate()
        else:
            progress.free_to(message.index)
        if advanced and message.index > log.commit:
            self._maybe_commit()
        if was_paused or progress.next <= log.last or progress.sent_commit < log.commit:
            self._appends_due = True
        if message.from_id == self.lead_transferee and progress.match == log.last:
            self._send_timeout_now(message.from_id)

    def _sender_progress(self, message: Message) -> FollowerProgress | None:
        """Return the sender's progress, or None if this member is not the leader or the sender is not a member."""
        if self.role is not Role.LEADER:
            return None
        return self._progress.get(message.from_id)

    def _maybe_commit(self) -> bool:
        """Commit the entries that a quorum has stored (paper 5.3). Return whether the commit index advanced."""
        log = self.log
        if self._is_only_voter():
            index = self._progress[self.id].match
        else:
            match = {member: progress.match for member, progress in self._progress.items()}
            index = joint_index(self.conf_state.voters, self.conf_state.voters_outgoing, match)
        # An entry of an earlier term can still be overwritten by a later leader, even if a quorum has stored it. It is
        # therefore committed only together with an entry of the current term (paper 5.4.2 and figure 8).
        if index <= log.commit or log.term(index) != self.term:
            return False
        log.commit_to(index)
        if self._peers:
            self._appends_due = True
        if self._reads.waiting and self._is_only_voter():
            self._begin_read_round()
        return True

    def _own_entries_are_durable(self) -> None:
        """Advance the leader's own match index to its last durable entry."""
        if self.role is Role.LEADER:
            own = self._progress.get(self.id)
            if own is not None and own.maybe_update(self.log.stable):
                self._maybe_commit()

    def report_unreachable(self, member: int) -> None:
        """Report that recent messages to ``member`` were probably lost."""
        progress = self._progress.get(member)
        if self.role is Role.LEADER and progress is not None and progress.state is ProgressState.REPLICATE:
            # Stop streaming appends, and find out where the member's log ends. The member would reject every append
            # that follows a lost one.
            progress.become_probe()

    def report_snapshot(self, member: int, *, ok: bool) -> None:
        """Report that a snapshot transfer to ``member`` has finished, and whether it succeeded."""
        progress = self._progress.get(member)
        if self.role is not Role.LEADER or progress is None or progress.state is not ProgressState.SNAPSHOT:
            return
        if not ok:
            progress.pending_snapshot = 0
        progress.become_probe()
        # Pause appends until the member acknowledges the snapshot or responds to a heartbeat. A failed transfer is
        # therefore not retried immediately.
        progress.probe_sent = True

    # -- leading: heartbeats and reads ----------------------------------------------------------------------------

    def _broadcast_heartbeat(self, *, may_overtake: bool = False) -> None:
        context = self._reads.context
        log = self.log
        durable = min(log.commit, log.stable)
        unheard = self._unheard_members()
        for member in self._peers:
            progress = self._progress[member]
            # Announce a commit index no higher than the last entry that the member is known to share with the leader.
            # Otherwise the member could commit later entries that conflict with the leader's.
            known = min(progress.match, log.commit)
            if known < log.offset:
                # The entry at `known` has been compacted, so the leader no longer knows its term. The member needs that
                # term to verify its own copy before committing it, so the heartbeat commits nothing.
                known = 0
            self._messages.append(
                Message(
                    MessageType.HEARTBEAT,
                    member,
                    self.id,
                    self.term,
                    index=durable,
                    log_term=log.term(known),
                    commit=known,
                    reject=member in unheard,
                    force=may_overtake,
                    context=context,
                )
            )
            progress.sent_commit = max(progress.sent_commit, known)

    def _unheard_members(self) -> list[int]:
        """Return the members that have not responded for an election timeout.

        The list is empty if the responsive members do not form a quorum, because the leader itself is then cut off.
        """
        silent = [member for member in self._peers if self._progress[member].silent_ticks > self.config.election_ticks]
        if silent and self._tally({member: member not in silent for member in self._progress}) is not VoteResult.WON:
            return []
        return silent

    def _on_heartbeat_response(self, message: Message) -> None:
        progress = self._sender_progress(message)
        if progress is None:
            return
        progress.recent_active = True
        progress.silent_ticks = 0
        progress.heartbeats += 1
        may_have_overtaken = message.force
        # Check for lost appends only if the heartbeat was delivered in order with them. If it could bypass them,
        # unacknowledged appends may simply still be on their way.
        if not may_have_overtaken:
            self._maybe_retransmit(progress)
        if message.context:
            acks = self._reads.acknowledge(message.from_id, message.context)
            if acks is not None:
                self._maybe_finish_read_round()

    def _maybe_retransmit(self, progress: FollowerProgress) -> None:
        if progress.state is ProgressState.PROBE:
            progress.probe_sent = False
            self._appends_due = True
        elif progress.state is ProgressState.REPLICATE and progress.match < self.log.last:
            if progress.is_paused(self.config.inflight_messages_max, self.config.inflight_bytes_max):
                # Make room for one more append under the limit on unacknowledged appends. If the acknowledgements were
                # lost, replication to this member would otherwise stay paused forever.
                progress.free_first()
            # Appends may have been lost. This flag forces another append, even an empty one, which the member rejects
            # if it is missing entries.
            progress.maybe_lost = True
            self._appends_due = True

    def read_index(self, context: bytes) -> bool:
        """Request a read index for a linearizable read that starts now (thesis 6.4). See ``Ready.read_states``.

        The response can be lost, for example in a leader change. Retry with a new context after a timeout and whenever
        the leader changes.

        Args:
            context: A unique request ID, returned with the read state.

        Returns:
            False if the request was dropped because no leader is known or too many reads are pending.
        """
        if self.role is Role.LEADER:
            return self._take_read(self.id, context)
        if not self.leader_id:
            return False
        self._messages.append(Message(MessageType.READ_INDEX, self.leader_id, self.id, context=context))
        return True

    def _on_read_index(self, message: Message) -> None:
        if self.role is Role.LEADER:
            self._take_read(message.from_id, message.context)

    def _on_read_index_response(self, message: Message) -> None:
        self._read_states.append(ReadState(message.index, message.context))

    def _take_read(self, from_id: int, context: bytes) -> bool:
        if len(self._reads) >= self.config.pending_reads_max:
            self._logger.warning("%x dropped a read index request from %x: too many are pending", self.id, from_id)
            return False
        self._reads.waiting.append((from_id, context))
        if self._is_only_voter():
            self._begin_read_round()
        return True

    def _read_round_is_due(self) -> bool:
        reads = self._reads
        # Until a new leader has committed an entry of its own term, its commit index may be too low, and a read at that
        # index could miss an acknowledged write.
        return bool(reads.waiting) and not reads.pending and self.has_committed_in_term

    def _begin_read_round(self) -> None:
        """Start a round of heartbeats that confirms this leader for all waiting reads, if such a round is due."""
        while self._read_round_is_due():
            self._reads.begin(self.log.commit, self.id)
            if self._tally(self._reads.acks) is not VoteResult.WON:
                self._broadcast_heartbeat(may_overtake=True)
                return
            self._maybe_finish_read_round()

    def _maybe_finish_read_round(self) -> None:
        reads = self._reads
        # Wait until a quorum has acknowledged this leader. Until then, a newer leader may exist, and the pending reads
        # would miss its writes.
        if not reads.pending or self._tally(reads.acks) is not VoteResult.WON:
            return
        for from_id, context in reads.finish():
            if from_id == self.id:
                self._read_states.append(ReadState(reads.index, context))
            else:
                self._messages.append(
                    Message(
                        MessageType.READ_INDEX_RESPONSE,
                        from_id,
                        self.id,
                        self.term,
                        index=reads.index,
                        context=context,
                    )
                )

    # -- leading: leadership transfer -----------------------------------------------------------------------------

    def transfer_leader(self, member: int) -> None:
        """Transfer leadership to ``member`` (thesis 3.10). Ignored unless called on the leader for another voter.

        Proposals are rejected until ``member`` becomes the leader or the transfer is aborted after an election timeout.
        """
        if self.role is not Role.LEADER:
            return
        progress = self._progress.get(member)
        if progress is None or progress.is_learner or member == self.id or member == self.lead_transferee:
            return
        self.lead_transferee = member
        # Restart the timer, so that the transfer has a whole election timeout before it is aborted.
        self._election_elapsed = 0
        self._update_accepting()
        self._logger.info("%x is transferring leadership to %x", self.id, member)
        if progress.match == self.log.last:
            self._send_timeout_now(member)
        else:
            self._appends_due = True

    def _send_timeout_now(self, member: int) -> None:
        self._messages.append(Message(MessageType.TIMEOUT_NOW, member, self.id, self.term))

    def _abort_transfer(self) -> None:
        self.lead_transferee = 0
        self._update_accepting()

    # -- membership -----------------------------------------------------------------------------------------------

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Apply a committed membership change. Call this when its entry is applied.

        A change that is invalid for the current configuration is ignored, identically on all members. A change is also
        ignored if a newer snapshot has arrived meanwhile, because the snapshot's configuration includes it.

        Returns:
            The active configuration.
        """
        if self.log.applied < self.log.offset:
            return self.conf_state
        try:
            following = apply_change(self.conf_state, change)
        except ConfChangeError as error:
            self._logger.warning("%x: a committed membership change has no effect: %s", self.id, error)
            return self.conf_state
        self._switch_config(following)
        return self.conf_state

    def _rebuild_progress(self) -> None:
        state = self.conf_state
        known = self._progress
        members = sorted({*state.voters, *state.voters_outgoing, *state.learners})
        progress = {}
        for member in members:
            one = known.get(member)
            if one is None:
                one = FollowerProgress(0, self.log.last + 1, is_learner=False)
                # Mark a new member as active, so that the leader's quorum check does not fail before the member has had
                # time to respond.
                one.recent_active = True
                if member == self.id:
                    one.match = self.log.stable
            one.is_learner = member in state.learners
            progress[member] = one
        self._progress = progress
        self._peers = [member for member in members if member != self.id]

    def _switch_config(self, state: ConfState) -> None:
        self.conf_state = state
        self._rebuild_progress()
        self._logger.info("%x: configuration is now %s", self.id, state)
        own = self._progress.get(self.id)
        is_voter = own is not None and not own.is_learner
        if self.role is not Role.LEADER:
            if self.role is not Role.FOLLOWER and not is_voter:
                # End the campaign, because this candidate has just been removed or demoted to a learner. Otherwise the
                # votes that are still on their way could elect a non-voter.
                self._become_follower(self.term, 0)
            return
        if not is_voter:
            self._resign()
            return
        self._update_accepting()
        self._maybe_commit()
        self._appends_due = True
        target = self._progress.get(self.lead_transferee)
        if self.lead_transferee and (target is None or target.is_learner):
            self._abort_transfer()
        self._maybe_finish_read_round()

    def _resign(self) -> None:
        """Step down because this member was removed (thesis 4.2.2) or demoted to a learner.

        First tell the peers that the membership change is committed, and ask a caught-up voter to campaign immediately.
        """
        self._flush_appends()
        for voter in self.conf_state.voters:
            if self._progress[voter].match == self.log.last:
                self._send_timeout_now(voter)
                break
        self._become_follower(self.term, 0)

    def _maybe_leave_joint(self) -> None:
        """Propose leaving the joint configuration if it has ``auto_leave`` set."""
        if (
            self.conf_state.auto_leave
            and self.role is Role.LEADER
            and not self.lead_transferee
            and self.log.applied >= self._pending_conf_index
        ):
            self._append_own([Entry(0, 0, EntryType.CONF_CHANGE, ConfChange().encode())])
            self._pending_conf_index = self.log.last
            self._logger.info("%x proposes to leave the joint configuration", self.id)
