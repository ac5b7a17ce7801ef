"""One Raft core with its disk and its state machine. It does nothing until it is given an event."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from kvserver.raft import (
    ConfChange,
    ConfChangeError,
    ConfChangeSingle,
    ConfChangeType,
    Config,
    ConfState,
    Entry,
    HardState,
    InitialState,
    Message,
    MessageType,
    NotLeaderError,
    ProposalDroppedError,
    RawNode,
    ReadState,
    Ready,
    RolledBackError,
    Snapshot,
)
from tests.campaigns.raft_explorer.events import Event, Packet
from tests.campaigns.raft_explorer.invariants import Invariant, Log, View, ViolationError
from tests.kvserver.raft.simulation import Disk

NodeFactory = Callable[[Config, InitialState], RawNode]


@dataclass(frozen=True, slots=True)
class Settings:
    """The shape of a cluster, whose members have the ids 1 to ``size``, and the options of its cores."""

    size: int
    initial: ConfState
    pre_vote: bool = False
    check_quorum: bool = False
    message_bytes_max: int = 1
    inflight_messages_max: int = 4
    write_bytes_max: int = 0
    make_node: NodeFactory = RawNode


@dataclass(slots=True)
class Output:
    """What a member produces in one step."""

    packets: list[Packet] = field(default_factory=list)
    read_states: list[ReadState] = field(default_factory=list)


class _ShortestTimeout:
    """Replaces the core's randomness, because the search decides who campaigns when."""

    def randrange(self, start: int, stop: int) -> int:
        return start


class Member:
    """A member. Its state machine, which is also the data of its snapshots, is the tuple of applied entries."""

    def __init__(self, member_id: int, settings: Settings) -> None:
        self.id = member_id
        self.disk = Disk(snapshot=Snapshot(0, 0, settings.initial, ()))
        self.read_requests: tuple[Packet, ...] = ()
        """The requests that :meth:`receive_bounded` has accepted."""
        self._settings = settings
        self._output = Output()
        self._start()

    def _start(self) -> None:
        settings = self._settings
        config = Config(
            id=self.id,
            rng=_ShortestTimeout(),
            election_ticks=5 if settings.check_quorum else 10**6,
            pre_vote=settings.pre_vote,
            check_quorum=settings.check_quorum,
            message_bytes_max=settings.message_bytes_max,
            inflight_messages_max=settings.inflight_messages_max,
        )
        self.node = settings.make_node(config, self.disk.recover())
        self.node.write_bytes_max = settings.write_bytes_max
        self.applied: Log = self.disk.snapshot.data
        self.unapplied: list[Entry] = []
        self.writing: Ready | None = None

    def view(self) -> View:
        node = self.node
        log = node.log
        state = log.snapshot.data if log.snapshot else self.applied
        entries = (*state[: log.offset], *log.entries)
        return View(node.term, node.role, log.commit, node.conf_state, entries, self._durable_log())

    def run(self, events: Iterable[Event]) -> Output:
        """Process events.

        Raises:
            ViolationError: An invariant that concerns only this member does not hold.
        """
        for name, *arguments in events:
            try:
                getattr(self, name)(*arguments)
            except (NotLeaderError, ProposalDroppedError, ConfChangeError):
                continue  # The search makes proposals at any time, and the core may reject them.
            except RolledBackError as error:
                raise ViolationError(Invariant.NO_FALSE_ROLLBACK, error) from error
            except ViolationError:
                raise
            except Exception as error:
                raise ViolationError(Invariant.NO_ERROR, repr(error)) from error
        output, self._output = self._output, Output()
        return output

    def _durable_log(self) -> Log:
        return (*self.disk.snapshot.data, *self.disk.entries)

    def _send(self, messages: Iterable[Message]) -> None:
        for packet in map(Packet.of, messages):
            if packet.snapshot:
                packet = packet._replace(snapshot=replace(packet.snapshot, data=self.applied))
            if packet.type is MessageType.APPEND_RESPONSE and not packet.reject and packet.index:
                disk = self._durable_log()
                # An entry of a later term at that index would be a different entry, so the acknowledged one would not
                # be on disk.
                is_durable = packet.index <= len(disk) and disk[packet.index - 1].term <= packet.term
                Invariant.DURABLE_ACKNOWLEDGEMENTS.ensure(is_durable, packet)
            self._output.packets.append(packet)

    def pending_records(self) -> list[Snapshot | Entry | HardState]:
        """Return the records of the write in flight, in the order in which the server writes them."""
        ready = self.writing
        if ready is None:
            return []
        return [record for record in (ready.snapshot, *ready.entries, ready.hard_state) if record is not None]

    def _write(self, records: Iterable[Snapshot | Entry | HardState]) -> None:
        for record in records:
            if isinstance(record, Snapshot):
                self.disk.install_snapshot(record)
            elif isinstance(record, HardState):
                self.disk.hard_state = record
            else:
                self.disk.write_entries([record])

    # -- events of the member's own loop and disk -----------------------------------------------------------------

    def turn(self) -> None:
        """Take the core's pending work: send its messages, and begin its write."""
        while (ready := self.node.ready()) is not None:
            self._send(ready.messages)
            self._output.read_states += ready.read_states
            self.unapplied += ready.committed_entries
            if ready.needs_persist:
                self.writing = ready
                if not self.pending_records():
                    self.persist()

    def apply(self) -> None:
        """Apply the committed entries that the core has handed out."""
        entries, self.unapplied = self.unapplied, []
        for entry in entries:
            Invariant.ORDERED_APPLY.ensure(entry.index == len(self.applied) + 1, entry)
            self.applied += (entry,)
            self.node.applied_to(entry.index)
            if entry.type:
                self.node.apply_conf_change(ConfChange.decode(entry.data))

    def persist(self) -> None:
        """Finish the write in flight, if there is one."""
        ready = self.writing
        if ready is None:
            return
        self._write(self.pending_records())
        self.writing = None
        self._send(ready.messages_after_persist)
        self.node.persisted(ready)
        if ready.snapshot:
            self.apply()
            self.applied = ready.snapshot.data
            self.node.applied_to(ready.snapshot.index)

    def crash(self, records_kept: int) -> None:
        """Restart from the disk, which keeps a prefix of the write in flight."""
        self._write(self.pending_records()[:records_kept])
        self._start()

    def compact(self) -> None:
        """Replace the applied entries with a snapshot."""
        node = self.node
        index = len(self.applied)
        is_restoring = index < node.log.offset
        if index > self.disk.snapshot.index and not is_restoring:
            self.disk.save_snapshot(Snapshot(index, self.applied[-1].term, node.conf_state, self.applied))
            node.compact(index)

    def tick(self) -> None:
        self.node.tick()

    def campaign(self) -> None:
        self.node.campaign()

    # -- events of the network ------------------------------------------------------------------------------------

    def receive(self, packet: Packet) -> None:
        self.node.step(packet.message())

    def receive_bounded(self, packet: Packet) -> None:
        """Receive a packet in such a way that repeating it leads to only finitely many states.

        A repeated read request is dropped, because each would begin another round. Queued responses lose their order
        and their duplicates, both of which the network can restore.
        """
        if packet in self.read_requests:
            return
        if packet.type is MessageType.READ_INDEX:
            self.read_requests += (packet,)
        self.receive(packet)
        responses = sorted(set(map(Packet.of, self.node._after_persist)))
        self.node._after_persist = [response.message() for response in responses]

    def forget_leader(self) -> None:
        self.node.forget_leader(self.node.leader_id, campaign_ticks=3)

    def unreachable(self, member_id: int, snapshot_arrived: bool) -> None:
        self.node.report_unreachable(member_id)
        self.node.report_snapshot(member_id, ok=snapshot_arrived)

    # -- events of clients and operators --------------------------------------------------------------------------

    def propose(self) -> None:
        self.node.propose(b"%d" % self.id)

    def read(self, context: bytes) -> None:
        self.node.read_index(context)

    def change(self, type_name: str, member_id: int) -> None:
        self.node.propose_conf_change(ConfChange((ConfChangeSingle(ConfChangeType[type_name], member_id),)))

    def transfer(self, member_id: int) -> None:
        self.node.transfer_leader(member_id)
