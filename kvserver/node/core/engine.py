"""The engine: one member as a pure machine, the one place that orders persist, send and apply.

Inputs are proposals with their completions, reads, messages and calls of other members, finished disk writes and ticks.
Output comes in turns. The engine asks its shell for a turn by ``on_turn_wanted``; the shell (``node.shell.driver``, or
a test) takes it like this::

    while engine.turn_wanted:
        output = engine.ready()          sends what may leave at once; None when there is nothing more to do
        shell starts output.write and output.snapshot
        engine.apply()                   applies what is committed, while the disk is still writing
        answers = engine.tell()          tells watchers and readers of it
        shell calls done(result) of each answer
    engine.end_turn()
    ... later, when the write is durable: engine.persisted(output.write), which sends what had to wait for it

Rules kept here:

- Nothing is answered before it is applied, nothing applied before it is committed, and the member counts itself towards
  a commit only after ``persisted``. Votes and acknowledgements leave only after it too.
- A member without others (``is_alone``) may apply while its disk still writes, since nobody learns of an entry before
  ``tell``::

      wal.begin(write)                          the disk begins with put a=1
      engine.persisted(write); engine.apply()   a=1 is in memory, and nobody can see it
      wal.finish(); engine.tell()               it is durable: now the answer and the events leave

  This holds only for a write of nothing but entries: other records are promises to other members (a vote), or marks on
  which the member acts at once. The next write begins only after ``wal.finish``.
- At most one write is outstanding; what arrives meanwhile goes together into the next one (group commit).
- ``apply`` reads no clock and no randomness: what an entry needs of both was decided before it was proposed.
- Long work (compaction, large reads, hashes, watchers catching up) runs as generators, one bounded slice a
  :meth:`Engine.work` call.

The engine puts the parts together, each of which keeps one subject:

=====================  =================================================================================================
``proposals``          who waits for which entry, and how a follower forwards writes to the leader
``execution``          committed entries on their way into the state, and long work
``read_index``         when a read is linearizable
``leader_calls``       questions that only the leader can answer
``leadership``         who leads, and leadership transfer
``member_changes``     membership changes
``persistence``        what goes into the log, and when the state is saved
``snapshot_transfer``  snapshots of and for other members
``background_tasks``   what a member does without being asked: publish itself, end leases, compact by retention
``lease_checkpoints``  the remaining time of leases, kept across restarts and elections
``space_manager``      budgets, compaction under pressure and the space alarm
``admission``          whether there is room for a write
=====================  =================================================================================================

No asyncio, socket, file, clock or randomness may be used here: the simulation runs this very code.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Callable, Generator, Sequence
from functools import partial

from google.protobuf.message import DecodeError

from kvserver import errors, limits
from kvserver.errors import Code, KvError
from kvserver.limits import PENDING_PROPOSALS_MAX
from kvserver.node.core import leader_calls
from kvserver.node.core.background_tasks import BackgroundTasks
from kvserver.node.core.execution import EntryApplier, JobQueue
from kvserver.node.core.leader_calls import CallHandler, LeaderCalls
from kvserver.node.core.leadership import LeadershipTransfer, LeaderTracker, disk_is_stuck
from kvserver.node.core.lease_checkpoints import LeaseCheckpoints
from kvserver.node.core.log_bounds import LogBounds, segment_bytes
from kvserver.node.core.member_changes import MemberChanges
from kvserver.node.core.persistence import GroupCommit, LogWrite, Output, SnapshotOrder, SnapshotSchedule
from kvserver.node.core.proposals import PendingProposals, ProposalForwarding
from kvserver.node.core.quota.admission import Admission
from kvserver.node.core.quota.manager import SpaceManager
from kvserver.node.core.read_index import LinearizableReads, Reader
from kvserver.node.core.settings import EngineSettings
from kvserver.node.core.snapshot_transfer import Chunks, SnapshotTransfer
from kvserver.node.core.state_machine import Job, StateMachine
from kvserver.node.core.transport import Alone, Done, Result, Transport
from kvserver.raft import (
    ConfChange,
    Entry,
    Message,
    MessageType,
    ProposalDroppedError,
    RawNode,
    UncommittedLimitError,
)

log = logging.getLogger(__name__)


class Engine:
    """One member: Raft core, replicated state and the requests that wait for them.

    Attributes:
        transport: the way to the other members; set before :meth:`start`.
        on_turn_wanted: asks the shell for a turn; called once until the turn has ended.
        turn_wanted: whether something came in since the last :meth:`ready`.
        on_members: called when the members have changed, and once at the start.
        is_successor: says whether this member is about to become a voter; a cluster that heals itself knows.
        leader: who leads, and who wants to know that nobody does.
        is_alone: whether the cluster has no other member, so that clients alone learn what this member does.
        reads_are_local: whether a read of the local state is linearizable at this moment.
        leases_renewed: counted by ``node.leases``, which renews them.
    """

    def __init__(
        self,
        raft: RawNode,
        machine: StateMachine,
        settings: EngineSettings,
        *,
        member_id: int,
    ) -> None:
        self.raft = raft
        self.machine = machine
        self.settings = settings
        self.member_id = member_id
        self.transport: Transport = Alone()
        self.on_members: Callable[[], None] = lambda: None
        self.is_successor: Callable[[], bool] = lambda: False
        self.on_turn_wanted: Callable[[], None] = lambda: None
        self.turn_wanted = False
        self._in_turn = False
        """Whether the shell was asked for a turn that has not ended."""
        machine.watchable.wake = self.wake
        incarnation = raft.config.rng.randrange(1, 1 << 64)
        self._proposals = PendingProposals(incarnation)
        self._own = self._proposals.own
        self._forwarding = ProposalForwarding(raft, self._proposals)
        self._applier = EntryApplier(machine, self._proposals)
        self._log_bounds = LogBounds.of(settings.quota_bytes, settings.memory_bytes)
        self._snapshot_transfer = SnapshotTransfer(raft, machine, self.wake, self._log_bounds.catchup_bytes)
        self.leader = LeaderTracker(member_id, raft.term, settings.election_ticks)
        self._reads = LinearizableReads(raft, incarnation)
        self._leader_calls = LeaderCalls()
        self._leadership_transfer = LeadershipTransfer(raft)
        self._jobs = JobQueue()
        self._snapshots = SnapshotSchedule(machine, settings.snapshot_count, segment_bytes(settings.quota_bytes))
        self.lease_checkpoints = LeaseCheckpoints(raft, machine, settings, self._propose_duty)
        self.background_tasks = BackgroundTasks(
            machine, member_id, settings, self.propose, self._propose_duty, self.lease_checkpoints.tick
        )
        self.space = SpaceManager(machine, member_id, settings, self.propose, self._propose_duty)
        self.admission = Admission(self.space, self._in_flight_bytes, settings.request_timeout_ticks)
        self.member_changes = MemberChanges(
            raft,
            machine,
            settings,
            propose=self.propose_conf_change,
            ask_leader=self.ask_leader,
            withdraw=self._leader_calls.withdraw,
            read=self.read,
        )
        self._call_handlers: dict[int, CallHandler] = {}
        self.register_call(leader_calls.PROPOSE, self._take_proposals)
        self.register_call(leader_calls.MEMBER_CHANGE, self.member_changes.answer)
        self._ticks = 0
        self._group_commit = GroupCommit(raft, self._snapshots)
        self._asked: dict[int, int] = {}
        """The tick at which each member last asked something for a client."""
        self._campaign_at: int | None = None
        self._drop_at = 0
        self._drop_at_bytes = 0
        """The applied index, and the log's byte count, from which on entries may leave memory."""
        self._removed_ticks = 0
        self.knows_removed = False
        """Whether this member ends because it was removed from the cluster."""
        self._stopped = False
        self._installs = 0
        """Snapshots of other members that are to take the place of the state."""
        self._has_applied_enough = False
        """Whether this turn leaves the other committed entries to the next one."""
        self._answers: list[tuple[Done, Result]] = []
        """Results of what was applied and not told yet."""
        self.is_alone = False
        self._accepting = False
        """Whether proposals go straight into the log: this member leads, and keeps up. The one test of the hot path."""
        self.reads_are_local = False
        self._refused = 0
        self.leases_renewed = 0

    # -- inputs ---------------------------------------------------------------------------------------------------

    def register_call(self, kind: int, handler: CallHandler) -> None:
        """Have ``handler`` answer a kind of call that other members make; see ``leader_calls``."""
        if kind in self._call_handlers:
            raise ValueError(f"calls of kind {kind} have a handler already")
        self._call_handlers[kind] = handler

    def start(self) -> None:
        """Begin: a member that is the only voter campaigns as soon as it has applied what it knows committed."""
        self.machine.auth.tokens.begin(self.machine.now)
        self._campaign_at = self.raft.commit_index
        self._maybe_campaign()
        self._set_peers()
        self.wake()

    def propose(self, kind: bytes, raw: bytes, request: object, done: Done | None) -> None:
        """Propose a write; ``done`` gets the answer, or the error, once it is applied here.

        Any member may be asked: one that does not lead sends it to the leader, or keeps it until there is one.

        Hot: one call a client write (benchmark ``put``).

        Args:
            kind: one of the kinds of entries in ``formats``.
            raw: the serialized request, stored as it is.
            request: the parsed request, so that applying need not parse it again; None if there is none.
            done: the completion, or None when nobody waits.
        """
        data = kind + raw
        own = self._own
        if not self._accepting or len(own) >= PENDING_PROPOSALS_MAX:
            self._propose_slowly(data, request, done)
            return
        try:
            index = self.raft.propose(data)
        except ProposalDroppedError:
            self._propose_slowly(data, request, done)
            return
        own[index] = (data, request, done, self._ticks)
        if not self.turn_wanted:
            self.wake()

    def _propose_slowly(self, data: bytes, request: object, done: Done | None) -> None:
        """Keep a proposal for the leader, or refuse it."""
        if self._stopped:
            self._refuse(done, errors.StoppedError())
        elif self._is_busy or self._proposals.forwarded_count >= limits.FORWARDED_MAX:
            self._refuse(done, errors.TooManyRequestsError())
        else:
            self._proposals.waiting.append((data, request, done, self._ticks))
            self.wake()

    def _refuse(self, done: Done | None, error: KvError) -> None:
        self._refused += 1
        if done is not None:
            done(error)

    def _propose_duty(self, kind: bytes, raw: bytes, request: object, done: Done | None) -> None:
        """Propose what only the leader may propose: it is not proposed again when this member's term is over."""
        try:
            if self._stopped or len(self._own) >= PENDING_PROPOSALS_MAX:
                raise UncommittedLimitError("too many requests")
            index = self.raft.propose(kind + raw)
        except ProposalDroppedError as error:
            self._refuse(done, KvError(f"kvserver: not proposed: {error}"))
            return
        self._own[index] = (None, request, done, self._ticks)
        self.wake()

    def propose_conf_change(self, change: ConfChange, done: Done) -> None:
        """Propose a membership change, as the leader; raises what :meth:`RawNode.propose_conf_change` raises."""
        self._own[self.raft.propose_conf_change(change)] = (None, None, done, self._ticks)
        self.wake()

    def _in_flight_bytes(self) -> int:
        """Return about how large the writes are that are proposed and not applied yet."""
        applied = self.machine.applied_index
        in_log = self.raft.bytes_after(applied) if self.raft.last_index() > applied else 0
        return in_log + self._proposals.forwarded_bytes

    def read(self, ready: Reader) -> None:
        """Call ``ready`` as soon as a read of the local state is linearizable (None), or cannot become so (error)."""
        if self.reads_are_local:
            ready(None)
        elif self._stopped:
            ready(errors.StoppedError())
        elif len(self._reads.waiting) >= limits.PENDING_READS_MAX:
            ready(errors.TooManyRequestsError())
        else:
            self._reads.waiting.append((ready, self._ticks))
            self.wake()

    def fail_reads(self, error: KvError) -> None:
        """End all reads that wait."""
        self._reads.fail(error)

    def ask_leader(self, kind: int, payload: bytes, done: Done) -> None:
        """Make a call to the leader that may be answered twice; this member answers it when it leads.

        Args:
            kind: one of the kinds in ``leader_calls``.
            payload: the call's argument.
            done: the completion.
        """
        if self._stopped:
            done(errors.StoppedError())
        else:
            self._leader_calls.add(kind, payload, done, self._ticks)
            self.wake()

    def transfer_leadership(self, target: int, done: Done) -> None:
        """Hand leadership over to another member; ``done`` gets ``b""`` once it leads, or the protocol's error."""
        self._leadership_transfer.begin(target, done)
        self.wake()

    def step_down(self, done: Done) -> None:
        """Hand leadership over to the best of the others, if this member leads and there is one, before it stops."""
        target = self._leadership_transfer.best(self.leader.lost_lately(self._ticks)) if self.raft.is_leader else 0
        if target:
            self.transfer_leadership(target, done)
        else:
            done(b"")

    def add_job(self, steps: Generator[None, None, bytes | list[bytes]], done: Done) -> None:
        """Take on a long read: a generator that does one bounded slice a step and returns the answer."""
        if self._stopped:
            done(errors.StoppedError())
        else:
            self._jobs.add_read(steps, done)
            self.wake()

    def step(self, messages: Sequence[Message]) -> None:
        """Take messages of another member."""
        for message in messages:
            if message.type is MessageType.READ_INDEX:
                self._asked[message.from_id] = self._ticks
            self.raft.step(message)
        self.wake()

    def unreachable(self, member_id: int) -> None:
        """Note that messages to a member were lost."""
        self.leader.note_unreachable(member_id, self._ticks)
        self.raft.report_unreachable(member_id)
        self.wake()  # a leader finds out at once where to go on

    def gone(self, member_id: int) -> None:
        """Note that a member's process has ended: if it led, another one is elected without waiting for the timeout.

        The members that are left take their turns in the order of their ids, so that they do not split the votes.
        """
        left = [voter for voter in self.machine.conf_state.voters if voter != member_id]
        if self.raft.leader_id == member_id:
            turn = left.index(self.member_id) if self.member_id in left else len(left)  # a learner takes none
            self.raft.forget_leader(member_id, 1 + 2 * turn)
            self.wake()

    def answer(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Answer a call of another member."""
        self._asked[member_id] = self._ticks
        handler = self._call_handlers.get(kind)
        if self._stopped:
            done(errors.NotLeaderError())
        elif handler is None:
            log.warning("member %x made a call of kind %d, which this version does not know", member_id, kind)
            done(errors.NotCapableError())
        else:
            try:
                handler(payload, done)
            except (DecodeError, struct.error) as error:
                done(KvError(f"kvserver: a call of kind {kind} cannot be read: {error}", Code.INVALID_ARGUMENT))

    def _take_proposals(self, payload: bytes, done: Done) -> None:
        """Take proposals that another member sent to the leader."""
        done(errors.TooManyRequestsError() if self._is_busy else self._forwarding.take(payload))
        self.wake()

    def wants_snapshot(self, message: Message) -> bool:
        """Return whether the snapshot that a message announces is of use here, before it is streamed."""
        return not self._stopped and self._snapshot_transfer.wants(message)

    def install_snapshot(self, message: Message, chunks: Chunks) -> None:
        """Take a snapshot of another member in the place of this member's state.

        Args:
            message: the message that announces the snapshot.
            chunks: opens the durable file that holds it.
        """
        assert message.snapshot is not None
        self._snapshot_transfer.received(message.snapshot.index, chunks)
        self.step([message])

    def tick(self, now: float) -> None:
        """Let one tick pass.

        Args:
            now: monotonic time in seconds; only leases and the tokens of users look at it.
        """
        self.machine.now = now
        self._ticks += 1
        if self.machine.membership.is_removed(self.member_id):
            self._removed_ticks += 1
        self.raft.tick()
        if not self._stopped:
            self.background_tasks.tick(leads=self.leader.is_self)
            if self.raft.leader_id:
                self.background_tasks.publish()
                if self.is_serving:
                    self.space.tick(leads=self.leader.is_self)
        self.admission.tick()
        self.member_changes.tick(self.is_leaderless)
        self._reads.tick(self._ticks)
        self._leader_calls.tick()
        self._leadership_transfer.check()
        self._snapshot_transfer.tick()
        self._group_commit.tick()
        self._watch_disk()
        self.leader.tick(self._ticks)
        self._expire_requests()
        self.machine.watchable.tick(self._ticks)
        self.wake()

    def request_snapshot(self, done: Done) -> None:
        """Save a snapshot now, and drop the log before it; ``done`` gets ``b""`` when it is durable."""
        if self._stopped:
            done(errors.StoppedError())
            return
        self._snapshots.request(done)
        self.wake()

    def persisted(self, write: LogWrite) -> None:
        """Note that a write is durable."""
        self._group_commit.done()
        ready = write.ready
        if ready is not None:
            if ready.messages_after_persist:
                self.transport.send(ready.messages_after_persist)
            self.raft.persisted(ready)
        if write.installed_index:
            self._installs += 1
            self._jobs.extend([Job(self._install(write.installed_index))])
        if write.marker_index:
            self._snapshots.marked()
        self.wake()

    def write_failed(self) -> None:
        """Note that the write under way has failed: this member has to stop."""
        self._group_commit.done()

    def snapshot_saved(self, order: SnapshotOrder, saved_bytes: int) -> None:
        """Note that a snapshot file is durable; its marker goes into the log next, and only then it counts."""
        self._snapshots.saved(order, saved_bytes)
        self.wake()

    def snapshot_failed(self, error: KvError) -> None:
        """Note that a snapshot could not be saved; the log is kept and the next one will be tried in its time."""
        self._snapshots.failed(error)
        self.wake()

    def drain(self) -> None:
        """Refuse what comes from now on; what is under way goes on."""
        self._stopped = True
        self._accepting = False

    @property
    def is_stopped(self) -> bool:
        """Whether it refuses what comes, for good."""
        return self._stopped

    @property
    def is_drained(self) -> bool:
        """Whether nobody waits for an answer any more."""
        return not (
            self._proposals or self._reads or self._leader_calls or self.member_changes or self._jobs.is_awaited
        )

    def stop(self) -> None:
        """Refuse what comes from now on and answer all who wait."""
        self.drain()
        self.reads_are_local = False
        error = errors.StoppedError()
        untold, self._answers = self._answers, []
        for waiting, _ in untold:  # the disk failed meanwhile
            waiting(error)
        for _, _, done, _ in self._proposals.clear():
            if done is not None:
                done(error)
        self.admission.fail(error)
        self._reads.fail(error)
        self.member_changes.fail(error)
        self._leader_calls.fail(error)
        self._leadership_transfer.fail(error)
        self._snapshots.stop(error)
        self._jobs.fail(error)
        self.background_tasks.stop(error)

    # -- turns ----------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Ask for a turn, or for one more pass of the turn that is under way."""
        self.turn_wanted = True
        if not self._in_turn:
            self._in_turn = True
            self.on_turn_wanted()

    def begin_turn(self) -> bool:
        """Begin a turn that was not asked for, before something is brought in.

        Returns:
            False if a turn was asked for already, or is under way: that one will do.
        """
        begun = not self._in_turn
        self._in_turn = True
        return begun

    def end_turn(self) -> None:
        """End a turn: the next input, or what this turn had no time to apply, asks the shell for another one."""
        self._in_turn = False
        if self._has_applied_enough:
            self._has_applied_enough = False
            self.wake()

    def ready(self) -> Output | None:
        """Send what may leave at once, and return what the shell has to do now, or None."""
        self.turn_wanted = False
        raft = self.raft
        if self._reads.waiting:
            self._start_reads()
        if self._forwarding.is_due:
            self._forwarding.send(self.transport, self._ticks)
        if self._leader_calls.waiting and raft.leader_id:
            self._call_leader()
        snapshots = self._snapshots
        writing = self._group_commit
        ready = raft.ready()
        if ready is not None:
            if ready.soft_state is not None or raft.term != self.leader.term:
                self._leadership_changed()
            if ready.messages:
                self._send(ready.messages)
            committed = ready.committed_entries
            if committed:
                self._applier.entries += committed
                if committed[-1].index < raft.commit_index:
                    self.turn_wanted = True  # the core hands out so many at a time
            if ready.read_states:
                self._reads.confirm(ready.read_states)
                self.turn_wanted = True  # reads that arrived meanwhile can ask for their index
            if ready.needs_persist:
                writing.want(ready)
        elif not (
            writing.is_due or snapshots.is_due or self._applier.is_due or self._reads.is_due(self.machine.applied_index)
        ):
            return None
        output = Output()
        if writing.is_due:
            output.write = writing.next()
        if snapshots.is_due:
            output.snapshot = snapshots.order()
        return output

    def _send(self, messages: list[Message]) -> None:
        """Send messages, and a snapshot beside them to each member that needs entries which are dropped."""
        if any(message.type is MessageType.SNAPSHOT for message in messages):
            for message in messages:
                if message.type is MessageType.SNAPSHOT:
                    self._snapshot_transfer.send(message, self.transport)  # before anything more is applied
            messages = [message for message in messages if message.type is not MessageType.SNAPSHOT]
        # A message wakes its receiver, which may take the processor from this member while it answers clients. A member
        # that has asked nothing lately has no client that waits for news of commits: the news goes along with the next
        # entries.
        lately = self._ticks - limits.ASKED_LATELY_TICKS
        asked = self._asked
        news = [
            message
            for message in messages
            if message.type is MessageType.APPEND and not message.entries and asked.get(message.to_id, 0) < lately
        ]
        if news:
            self.transport.send_soon(news)
            if len(news) == len(messages):
                return
            messages = [message for message in messages if message not in news]
        self.transport.send(messages)

    def _install(self, index: int) -> Generator[None, None, bytes]:
        """Load a snapshot of another member that is durable and recorded in the log."""
        is_installed = yield from self._snapshot_transfer.install(index)
        self._installs -= 1
        if is_installed:
            # The snapshot includes entries that this member did not see: its own proposals may be among them or not.
            for _, _, done, _ in self._proposals.forget_former():
                if done is not None:
                    done(errors.TimeoutLeaderFailError())
            self._snapshots.installed(index)
            self._came_to(index, self.machine.applied_term)
            self._set_peers()
            self.wake()
        return b""

    def apply(self) -> None:
        """Apply committed entries, as many as the turn has time for; :meth:`tell` tells of them.

        Hot: the loop runs once a client write (benchmark ``put``).
        """
        if self._applier.is_due and not self._has_applied_enough:
            last = self._applier.apply(self._answers)
            if last is not None:
                self._applied(last)
            self._has_applied_enough = self._applier.is_due

    def tell(self) -> list[tuple[Done, Result]]:
        """Tell watchers and readers what was applied; return the results, and who waits for each."""
        self.machine.watchable.flush()
        reads = self._reads
        while reads.is_due(self.machine.applied_index):
            for ready, _ in reads.take_due():
                ready(None)
        if self.admission.waiting:
            self.admission.advance()
        answers, self._answers = self._answers, []
        return answers

    def work(self) -> bool:
        """Do one bounded slice of long work; return whether there is more."""
        if self._applier.has_steps:
            ended = self._applier.step()
            if ended is not None:
                entry, done, result = ended
                self._applied(entry)
                self.machine.watchable.flush()
                if done is not None:
                    done(result)
                self.wake()
            return True
        if self._installs and self._applier.is_due:
            return False  # a turn is coming; a received snapshot may replace the state only after it
        more = self._jobs.work()
        if self.admission.waiting:
            self.admission.advance()
        return self.machine.watchable.sync_unsynced() or more

    @property
    def is_amid_entry(self) -> bool:
        """Whether an entry that takes many steps is being applied."""
        return self._applier.has_steps

    @property
    def has_work(self) -> bool:
        """Whether :meth:`work` has something to do."""
        return self._applier.has_steps or bool(self._jobs) or self.machine.watchable.has_work

    # -- what it is -----------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this member leads, as of the last turn."""
        return self.leader.is_self

    @property
    def is_leaderless(self) -> bool:
        """Whether there has been no leader for an election timeout."""
        return self.leader.is_missing(self._ticks)

    @property
    def is_learner(self) -> bool:
        """Whether this member receives the log but does not vote."""
        return self.member_id in self.machine.conf_state.learners

    @property
    def is_serving(self) -> bool:
        """Whether this member serves: it has caught up with the others, and published where clients reach it."""
        return self.background_tasks.is_published

    @property
    def is_writing(self) -> bool:
        """Whether a write of the log is under way: it was ordered, and is not known to be durable."""
        return self._group_commit.under_way is not None

    @property
    def is_removed(self) -> bool:
        """Whether this member was removed from the cluster, and has to end.

        A removed member goes on for a while if no other member tells it to end: a member that does not know yet that
        the removal is committed needs this member's vote, and would be stuck for ever without it.
        """
        return self._removed_ticks > limits.REMOVED_ELECTION_TIMEOUTS * self.settings.election_ticks

    @property
    def pending_count(self) -> int:
        """Proposals that wait for their entry to be applied."""
        return len(self._proposals)

    @property
    def proposals_failed(self) -> int:
        """Proposals that were refused, or ran out of time."""
        return self._refused + self._forwarding.failed

    @property
    def reads_failed(self) -> int:
        """Reads that could not become linearizable in time."""
        return self._reads.failed

    @property
    def reads_slow(self) -> int:
        """Requests for a read index that were made again."""
        return self._reads.slow

    # -- inside ---------------------------------------------------------------------------------------------------

    @property
    def _lags(self) -> bool:
        return self.raft.commit_index - self.machine.applied_index > limits.APPLY_LAG_ENTRIES_MAX

    @property
    def _is_busy(self) -> bool:
        """Whether this leader has as much to do as it may have."""
        return self.leader.is_self and (self._lags or len(self._own) >= PENDING_PROPOSALS_MAX)

    def _maybe_campaign(self) -> None:
        state = self.machine.conf_state
        if (
            self._campaign_at is not None
            and self.machine.applied_index >= self._campaign_at
            and state.voters == (self.member_id,)
            and not state.voters_outgoing
        ):
            self._campaign_at = None
            self.raft.campaign()
            self.wake()

    def _set_peers(self) -> None:
        state = self.machine.conf_state
        self.is_alone = state.voters == (self.member_id,) and not (state.voters_outgoing or state.learners)
        members = self.machine.membership.members()
        self.transport.set_peers(
            {member.member_id: member.peer_urls for member in members if member.member_id != self.member_id}
        )
        self.on_members()

    def _applied(self, last: Entry) -> None:
        """Draw the consequences of a batch of entries."""
        machine = self.machine
        if last.term != machine.applied_term:
            if self._proposals.elsewhere:
                self._proposals.passed(last.term)
                self.wake()  # some may have to be proposed again
            if self.leader.is_self and last.term == self.leader.term:
                machine.lessor.resume(machine.now, self.settings.election_timeout_seconds)
        self._came_to(last.index, last.term)

    def _watch_disk(self) -> None:
        """Hand leadership over when the disk stands still."""
        ticks = self._group_commit.ticks
        if disk_is_stuck(ticks, self.settings.election_ticks):
            log.warning("the log has been waiting for the disk for %d ticks", ticks)
            self.step_down(lambda result: None)

    def _came_to(self, applied: int, term: int) -> None:
        """Note that the state includes all entries up to ``applied``, by applying them or by a snapshot."""
        machine = self.machine
        machine.applied_index = applied
        machine.applied_term = term
        self.raft.applied_to(applied)
        if machine.jobs:
            self._jobs.extend(machine.jobs)
            machine.jobs.clear()
        if machine.conf_changes:
            for change in machine.conf_changes:
                machine.conf_state = self.raft.apply_conf_change(change)
            machine.conf_changes.clear()
            self.reads_are_local = False  # until the new configuration says so
            self._set_peers()
            self.wake()
        if self._campaign_at is not None:
            self._maybe_campaign()
        if not self.reads_are_local or machine.corrupt:
            # A learner, or one that was removed, may have applied more than this member, and answered clients.
            self.reads_are_local = (
                self.is_alone
                and applied >= self.raft.commit_index
                and self.raft.reads_are_local()
                and not machine.corrupt
                and not self._stopped
            )
            if self._reads.waiting:
                self.wake()
        self._accepting = self.leader.is_self and not self._stopped and not self._lags
        if applied >= self._drop_at or self.raft.log.bytes_total >= self._drop_at_bytes:
            self._drop_entries(applied)
        if not self._stopped and self._snapshots.applied(applied):
            self.wake()

    def _drop_entries(self, applied: int) -> None:
        """Let applied entries leave memory, but for those that a lagging member may ask for."""
        raft = self.raft
        needless = applied
        if not self.is_alone:
            needless -= self.settings.snapshot_catchup_entries
            needless = max(needless, min(applied, raft.index_before(self._log_bounds.kept_bytes)))
        if (
            raft.log.bytes_total >= self._drop_at_bytes
            or needless - raft.first_index() >= limits.RAFT_LOG_SLACK_ENTRIES
        ):
            raft.compact(self._snapshot_transfer.needless(needless))
            if applied >= raft.commit_index:  # else the rest of a backlog would stay until the next write
                self._drop_at_bytes = raft.log.bytes_total + limits.RAFT_LOG_SLACK_BYTES
        self._drop_at = raft.first_index() + limits.RAFT_LOG_SLACK_ENTRIES

    def _start_reads(self) -> None:
        if self.reads_are_local:
            group, self._reads.waiting = self._reads.waiting, []
            for ready, _ in group:
                ready(None)
        else:
            self._reads.ask(self._ticks)

    def _call_leader(self) -> None:
        if self.raft.is_leader:
            self._leader_calls.make(self._answer_itself)
        else:
            self._leader_calls.make(partial(self.transport.call, self.raft.leader_id))

    def _answer_itself(self, kind: int, payload: bytes, done: Done) -> None:
        self.answer(self.member_id, kind, payload, done)

    def _leadership_changed(self) -> None:
        """Draw the consequences of another leader, role or term."""
        raft = self.raft
        machine = self.machine
        led, last_term = self.leader.is_self, self.leader.term
        self.leader.note(raft.leader_id, raft.term, self._ticks)
        leads = self.leader.is_self
        self.reads_are_local = False
        self._forwarding.leader_changed()
        # The last leader may never answer what it was asked: ask again.
        self._reads.ask_again()
        self._leader_calls.repeat()
        self._leadership_transfer.check()
        machine.headers.set_term(raft.term)
        if leads and not led:
            machine.lessor.promote(machine.now, self.settings.election_timeout_seconds)
            self.background_tasks.lead()
            log.info("became leader at term %d", raft.term)
        elif led and not leads:
            machine.lessor.demote()
            self.lease_checkpoints.deposed()
            self._proposals.deposed(last_term)
            log.info("no longer leader at term %d", raft.term)
        self._accepting = leads and not self._stopped
        if raft.leader_id and not self._stopped:
            self.background_tasks.publish()
        self.wake()

    def _expire_requests(self) -> None:
        """Answer those who waited too long; proposals keep their place in the log, their outcome is unknown."""
        oldest = self._ticks - self.settings.request_timeout_ticks
        late = self._proposals.expire(oldest)
        if late:
            self._refused += len(late)
            error = self.leader.timeout(oldest, self.machine.conf_state.voters)
            for _, _, done, _ in late:
                if done is not None:
                    done(error)
        self._reads.expire(oldest, errors.RequestTimeoutError())
        self._leader_calls.expire(oldest, errors.RequestTimeoutError())
