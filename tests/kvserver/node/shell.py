"""A member for the tests of the node: clients that propose and read, and a look at what stands in the log.

:class:`Shell` is a :class:`tests.support.member.Member` whose disk does nothing by itself: a write is durable after
:meth:`Shell.written`, a snapshot after :meth:`Shell.saved`. It counts the answers, and complains about a second one.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

from google.protobuf.message import Message as Request

from kvserver.config import Config
from kvserver.errors import KvError
from kvserver.mvcc.txn import Txn
from kvserver.node.core import log_records
from kvserver.node.core.membership import Member as ClusterMember
from kvserver.node.core.persistence import LogWrite, SnapshotOrder
from kvserver.node.core.response_headers import HeaderEncoder
from kvserver.node.core.settings import EngineSettings
from kvserver.node.core.state_machine import StateMachine
from kvserver.node.core.transport import Result, Transport, whole
from kvserver.node.service import NodeService
from kvserver.node.start.bootstrap import Identity
from kvserver.node.start.data_dir import encode_identity
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import Entry, HardState, Message, MessageType
from kvserver.storage import Position, SnapshotInfo, Wal
from tests.support.member import OPTIONS, STEPS_MAX, CheckedDriver, Member
from tests.support.simfs import SimFileSystem

MEMBER = 7
CLUSTER = 99
OTHER = 8
"""A member that some tests speak for."""

SETTINGS = EngineSettings(
    name="n",
    cluster_version="3.5.0",
    snapshot_count=1_000_000,
    snapshot_catchup_entries=20,
    request_timeout_ticks=50,
    lease_revokes_per_tick=3,
    election_timeout_seconds=1.0,
    quota_bytes=1 << 30,
)

_KINDS = {
    pb.PutRequest: log_records.PUT,
    pb.DeleteRangeRequest: log_records.DELETE_RANGE,
    pb.TxnRequest: log_records.TXN,
    pb.CompactionRequest: log_records.COMPACT,
    pb.LeaseGrantRequest: log_records.LEASE_GRANT,
    pb.LeaseRevokeRequest: log_records.LEASE_REVOKE,
    pb.AlarmRequest: log_records.ALARM,
}


class Ticket:
    """The completion of one request; complains when it is called twice."""

    def __init__(self, shell: Shell, name: object = None) -> None:
        self.name = name
        self.shell = shell
        self._results: list[Result | None] = []

    def __call__(self, result: Result | None) -> None:
        if self._results:
            self.shell.complaints.append(f"{self.name} was answered twice: {self._results[0]!r}, {result!r}")
        self._results.append(result)
        self.shell.answered.append(self)

    @property
    def done(self) -> bool:
        return bool(self._results)

    @property
    def result(self) -> Result | None:
        (result,) = self._results
        return whole(result) if isinstance(result, list) else result

    def answer(self, kind: type[Request]) -> Request:
        """The response message, if it is one."""
        assert isinstance(self.result, bytes), self.result
        return kind.FromString(self.result)


class _WatchedDriver(CheckedDriver):
    """The driver, telling what it was asked for and what it did."""

    wakes = 0
    snapshot: SnapshotOrder | None = None

    def __init__(self, *args: Any, **more: Any) -> None:
        self.durable: list[tuple[int, bytes]] = []
        self.writes = 0
        self.snapshots: list[int] = []
        super().__init__(*args, **more)

    def wake(self) -> None:
        self.wakes += 1
        super().wake()

    def _written(self, write: LogWrite, position: Position | None) -> None:
        self.durable += write.records
        self.writes += 1
        super()._written(write, position)

    def _save_snapshot(self, order: SnapshotOrder) -> None:
        self.snapshot = order
        super()._save_snapshot(order)

    def snapshot_ended(self, order: SnapshotOrder, outcome: SnapshotInfo | Exception | None, started: float) -> None:
        self.snapshot = None
        if isinstance(outcome, SnapshotInfo):
            self.snapshots.append(order.index)
        super().snapshot_ended(order, outcome, started)


class Shell(Member):
    """One member, alone in its cluster unless ``founders`` say otherwise.

    Args:
        fs: the disk of a member that ran before; a new one if None.
        member_id: its id.
        founders: the ids of the members that the log begins with; none for a member that joins.
        transport: the way to the others.
        seed: of all that is left to chance.
        started: whether to start it, and let it come to rest.
        changes: of :data:`SETTINGS`.
    """

    driver: _WatchedDriver

    def __init__(
        self,
        fs: SimFileSystem | None = None,
        *,
        member_id: int = MEMBER,
        founders: tuple[int, ...] = (MEMBER,),
        transport: Transport | None = None,
        seed: int = 0,
        started: bool = True,
        **changes: object,
    ) -> None:
        self.member_id = member_id
        self.changes = changes
        self.answered: list[Ticket] = []
        self.complaints: list[str] = []
        if fs is None:
            fs = SimFileSystem()
            members = tuple(ClusterMember(founder, (f"http://127.0.0.1:{founder}",)) for founder in founders)
            metadata = encode_identity(Identity(CLUSTER, member_id, members))
            Wal.create(fs, "/data/member/wal", metadata, OPTIONS).close()
        super().__init__(
            fs,
            Config(data_dir="/data", initial_advertise_peer_urls=(f"http://127.0.0.1:{member_id}",)),
            seed=seed,
            make_driver=_WatchedDriver,
            transport=transport,
            settings=replace(SETTINGS, **changes),  # type: ignore[arg-type]
            started=False,
        )
        self.service = NodeService(
            self.engine, clock=self, rng=Random(1), request_bytes_max=1000, txn_operations_max=10
        )
        if started:
            self.driver.start()
            self.settle()

    def after_crash(self, **more: Any) -> Shell:
        """Return the same member as it starts after its machine lost power now."""
        fs = SimFileSystem(self.fs.disk.after([]))
        return Shell(fs, member_id=self.member_id, **{**self.changes, **more})

    # -- requests ---------------------------------------------------------------------------------------------------

    def propose(self, request: Request, *, parsed: bool = True) -> Ticket:
        """Propose a write."""
        ticket = Ticket(self, request)
        raw = request.SerializeToString()
        message = Txn(request) if isinstance(request, pb.TxnRequest) else request
        self.engine.propose(_KINDS[type(request)], raw, message if parsed else None, ticket)
        return ticket

    def put(self, key: bytes, value: bytes = b"v", lease: int = 0) -> Ticket:
        return self.propose(pb.PutRequest(key=key, value=value, lease=lease))

    def do(self, request: Request) -> Result | None:
        """Propose a write and see it through."""
        ticket = self.propose(request)
        self.settle()
        return ticket.result

    def read(self) -> Ticket:
        ticket = Ticket(self, "read")
        self.engine.read(ticket)
        return ticket

    def renew(self, lease: int) -> Ticket:
        """Renew a lease; gets its TTL."""
        ticket = Ticket(self, "renewal")
        self.service._leases.renew(lease, ticket)  # type: ignore[arg-type]
        return ticket

    def defragment(self) -> Ticket:
        ticket = Ticket(self, "defragment")
        self.engine.request_snapshot(ticket)
        return ticket

    # -- steps ------------------------------------------------------------------------------------------------------

    def _check_forwarded_bytes(self) -> None:
        """Compare the running sum with a recount."""
        proposals = self.engine._proposals
        sent = [proposal for _, proposal in (*proposals._former.values(), *proposals._sent.values())]
        assert proposals.forwarded_bytes == sum(len(data or b"") for data, *_ in (*proposals.waiting, *sent))

    def _check(self) -> None:
        """Complain about what went wrong in a turn."""
        self._check_forwarded_bytes()
        if self.driver.fault is not None:
            raise self.driver.fault
        assert not self.complaints, self.complaints

    def turn(self) -> bool:
        """Take a turn; False when none was wanted."""
        taken = super().turn()
        self._check()
        return taken

    def turns(self) -> None:
        """Take turns as long as there is something to do without the disk."""
        for _ in range(STEPS_MAX):
            if not self.turn():
                return
        raise AssertionError("the member does not come to rest")

    @property
    def writing(self) -> LogWrite | None:
        """The write under way."""
        return self.engine._group_commit.in_flight

    def written(self) -> bool:
        """Let the write under way be durable; False when there is none."""
        taken = self.finish_write()
        self._check()
        return taken

    def saved(self) -> bool:
        """Let the snapshot under way be saved; False when there is none."""
        if self.driver.snapshot is None:
            return False
        while self.driver.snapshot is not None:
            assert self.save_chunk()
        return True

    def settle(self, *, work: bool = True) -> None:
        """Take steps until nothing is left to do."""
        for _ in range(STEPS_MAX):
            if not (self.turn() or self.written() or self.save_chunk() or (work and self.work())):
                return
        raise AssertionError("the member does not come to rest")

    def ticks(self, count: int = 1, *, settled: bool = True) -> None:
        """Let ticks of a tenth of a second pass."""
        for _ in range(count):
            self.tick()
            if settled:
                self.settle()

    # -- inspecting the results -------------------------------------------------------------------------------------

    def _records(self, kind: int) -> list[bytes]:
        return [payload for record_type, payload in self.driver.durable if record_type == kind]

    def durable_entries(self) -> list[Entry]:
        """The entries written so far; later ones replace earlier ones."""
        entries: dict[int, Entry] = {}
        for payload in self._records(log_records.ENTRIES):
            entries.update({entry.index: entry for entry in log_records.decode_entries(payload)})
        return [entries[index] for index in sorted(entries)]

    def durable_hard_state(self) -> HardState:
        """The last hard state written."""
        return [
            log_records.decode_hard_state(payload)
            for kind, payload in self.driver.durable
            if kind == log_records.HARD_STATE
        ][-1]

    def markers(self) -> list[int]:
        """The indexes of the snapshots that count."""
        return [
            log_records.decode_marker(payload)[0]
            for kind, payload in self.driver.durable
            if kind == log_records.SNAPSHOT_MARKER
        ]

    def value(self, key: bytes) -> bytes | None:
        """What a key holds now."""
        answer = pb.RangeResponse.FromString(self.machine.range(pb.RangeRequest(key=key)))
        return answer.kvs[0].value if answer.kvs else None

    def data_of(self, ticket: Ticket) -> bytes:
        """What stands in the log for a proposal."""
        assert isinstance(ticket.name, Request)
        return _KINDS[type(ticket.name)] + ticket.name.SerializeToString()


def new_machine(member_id: int = MEMBER) -> StateMachine:
    """A state machine without state."""
    return StateMachine(HeaderEncoder(CLUSTER, member_id), lease_ttl_min_seconds=2, progress_interval_ticks=100)


def failed(ticket: Ticket, error: type[KvError]) -> bool:
    """Whether a request was answered by this error."""
    return ticket.done and type(ticket.result) is error


def put(key: bytes, value: bytes = b"v") -> pb.PutRequest:
    return pb.PutRequest(key=key, value=value)


def txn(*operations: pb.RequestOp, failure: tuple[pb.RequestOp, ...] = ()) -> pb.TxnRequest:
    return pb.TxnRequest(success=operations, failure=failure)


PUT_OPERATION = pb.RequestOp(request_put=put(b"t"))


def grant(shell: Shell, lease: int, ttl: int) -> None:
    assert isinstance(shell.do(pb.LeaseGrantRequest(ID=lease, TTL=ttl)), bytes)


def depose(shell: Shell) -> None:
    """Let another member lead a higher term."""
    term = shell.raft.term + 1
    shell.engine.step(
        [Message(MessageType.HEARTBEAT, to_id=MEMBER, from_id=OTHER, term=term, commit=shell.raft.commit_index)]
    )
    shell.settle()
    assert not shell.engine.is_leader
