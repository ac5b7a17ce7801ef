"""A member that writes by a seed, and a model that says what it must hold after a crash.

:func:`record_run` hands a :class:`Member` random requests in random steps, and notes in the disk's journal when each
was proposed and answered. The :class:`Book` says, by a model of its own, what the state is after each of them. A
recovery from any crash point must give one of these states, none older than what was answered and none newer than what
was proposed: :func:`check_recovery`.

:class:`Bug` names mistakes that a driver could make; tests let the member make them, and the checks must find them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from random import Random
from typing import TypeVar
from unittest import mock

from kvserver.config import Config
from kvserver.errors import KvError, StartupError
from kvserver.node.core import log_records
from kvserver.node.core.persistence import LogWrite, SnapshotOrder
from kvserver.node.shell.driver import Driver
from kvserver.proto import rpc_pb2
from kvserver.raft import Message, MessageType
from kvserver.raft import Snapshot as RaftSnapshot
from kvserver.storage import Position, SnapshotInfo
from tests.campaigns.faults.checker import Compare, Delete, Get, KeyValue, Model, Put, Request, Revoke
from tests.campaigns.faults.translation import key_value, to_message
from tests.support import member as support
from tests.support.member import CheckedDriver
from tests.support.simfs import Image, SimFileSystem

T = TypeVar("T")

TURNS_MAX = 1000
KEYS = [b"a", b"b", b"c", b"d", b"e"]


@dataclass(frozen=True, slots=True)
class Grant:
    """Make a lease."""

    lease: int
    ttl: int


@dataclass(frozen=True, slots=True)
class Compaction:
    """Forget history."""

    revision: int


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Save a snapshot now: what a defragmentation does."""


Step = Request | Grant | Compaction | Snapshot


class Bug(Enum):
    """A mistake for the checks to find."""

    ACKNOWLEDGE_BEFORE_WRITE = auto()
    TELL_BEFORE_SYNC = auto()
    MARKER_BEFORE_SNAPSHOT = auto()
    RELEASE_TOO_MUCH = auto()
    NO_SYNC = auto()


class _AcknowledgesEarly(Driver):
    def _write(self, write: LogWrite) -> None:
        super()._write(write)
        self.engine.persisted(write)

    def _written(self, write: LogWrite, position: Position | None) -> None:
        # `_write` has already reported this write as persisted.
        pass


class _TellsEarly(Driver):
    def _finish(self) -> None:
        # The planted bug: do not wait for the sync, so the data becomes durable only with the next write.
        self._begun = False


class _MarksEarly(Driver):
    def _save_snapshot(self, order: SnapshotOrder) -> None:
        super()._save_snapshot(order)
        self.engine.snapshot_saved(order, 0)

    def snapshot_ended(self, order: SnapshotOrder, outcome: SnapshotInfo | Exception | None, started: float) -> None:
        with mock.patch.object(self.engine, "snapshot_saved"):
            super().snapshot_ended(order, outcome, started)


class _ReleasesTooMuch(Driver):
    def _release_log(self, snapshot_index: int) -> None:
        self._wal.release_before(self._wal.position)


BUGGY_DRIVERS: dict[Bug, type[Driver]] = {
    Bug.ACKNOWLEDGE_BEFORE_WRITE: _AcknowledgesEarly,
    Bug.TELL_BEFORE_SYNC: _TellsEarly,
    Bug.MARKER_BEFORE_SNAPSHOT: _MarksEarly,
    Bug.RELEASE_TOO_MUCH: _ReleasesTooMuch,
}


@dataclass(frozen=True, slots=True)
class State:
    """All that a client can find out."""

    revision: int
    compacted: int
    key_values: tuple[KeyValue, ...]
    leases: tuple[tuple[int, int, tuple[bytes, ...]], ...]


_KINDS = {
    "put": log_records.PUT,
    "delete_range": log_records.DELETE_RANGE,
    "txn": log_records.TXN,
    "lease_revoke": log_records.LEASE_REVOKE,
}


def _serialized(step: Step) -> tuple[bytes, bytes, object]:
    """Return (kind, raw, message) as the facade would propose it."""
    match step:
        case Grant(lease, ttl):
            kind, message = log_records.LEASE_GRANT, rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl)
        case Compaction(revision):
            kind, message = log_records.COMPACT, rpc_pb2.CompactionRequest(revision=revision)
        case Request():
            call, message = to_message(step)
            kind = _KINDS[call]
        case _:
            raise ValueError(step)
    return kind, message.SerializeToString(), message


class Member(support.Member):
    """One member with what the generated steps need; see the module.

    Args:
        fs: its disk.
        seed: of all that is left to chance.
        snapshot_count: entries after which a snapshot is due.
        quick: how likely a lone write is done at once.
        bug: a mistake that its driver makes.

    Raises:
        StartupError: the disk does not let it start.
    """

    def __init__(
        self,
        fs: SimFileSystem,
        *,
        seed: int = 0,
        snapshot_count: int = 15,
        quick: float = 0.5,
        bug: Bug | None = None,
    ) -> None:
        config = Config(data_dir="/data", snapshot_count=snapshot_count, initial_advertise_peer_urls=("http://n:2380",))
        make_driver = CheckedDriver if bug is None else BUGGY_DRIVERS.get(bug, CheckedDriver)
        super().__init__(fs, config, seed=seed, quick=quick, make_driver=make_driver)

    # -- steps ----------------------------------------------------------------------------------------------------

    def propose(self, step: Step, done: Callable[[bytes | KvError], None]) -> None:
        """Hand in a request."""
        if isinstance(step, Snapshot):
            self.engine.request_snapshot(done)
        else:
            kind, raw, message = _serialized(step)
            self.engine.propose(kind, raw, message, done)

    def receive_state(self) -> None:
        """Let another member's state of the next index come to the disk, and go no further."""
        raft = self.engine.raft
        snapshot = RaftSnapshot(raft.commit_index + 1, raft.term)
        message = Message(MessageType.SNAPSHOT, 0, raft.id, raft.term, snapshot=snapshot)
        received = self.driver.receive_snapshot(message)
        assert received is not None
        received.write(b"state")
        received.commit()

    @property
    def failure(self) -> StartupError | None:
        """Why it stopped by itself."""
        return self.driver.failure

    @property
    def snapshots(self) -> int:
        """How many it saved."""
        return sum(self._measurements.snapshot_seconds.counts)

    @property
    def segments_released(self) -> int:
        """Log segments that it gave back: they are numbered from 1 on."""
        return min(int(name[:16], 16) for name in self.fs.listdir("/data/member/wal") if name.endswith(".wal")) - 1

    # -- inspecting the member's state ------------------------------------------------------------------------------

    def state(self) -> State:
        """Return what a client would find."""
        machine = self.engine.machine
        store = machine.watchable.store
        lessor = machine.lessor
        leases = []
        for lease in sorted(lessor.leases()):
            left = lessor.time_to_live(lease, self.now, keys=True)
            leases.append((lease, left.granted, tuple(left.keys)))
        return State(store.revision, max(store.compact_revision, 0), self.key_values(), tuple(leases))

    def hash(self) -> tuple[int, int, int]:
        """Return the hash of all history that is left."""
        return self.engine.machine.watchable.store.hash_kv()

    def key_values(self, revision: int = 0) -> tuple[KeyValue, ...]:
        """Return all keys, also of the past."""
        request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
        answer = rpc_pb2.RangeResponse.FromString(self.engine.machine.range(request))
        return tuple(key_value(kv) for kv in answer.kvs)


# -- runs and their expected results ----------------------------------------------------------------------------------


@dataclass(slots=True)
class Book:
    """The model's side of a run: the state after each step, and the keys at each revision."""

    steps: list[Step] = field(default_factory=list)
    states: list[State] = field(default_factory=list)
    at_revision: dict[int, tuple[KeyValue, ...]] = field(default_factory=dict)
    model: Model = field(default_factory=Model)
    leases: dict[int, int] = field(default_factory=dict)
    compacted: int = 0

    def __post_init__(self) -> None:
        self._enter()

    @classmethod
    def replay(cls, book: Book, count: int) -> Book:
        """Return a book of another's first steps only."""
        again = cls()
        for step in book.steps[:count]:
            again.carry_out(step)
        return again

    def carry_out(self, step: Step) -> None:
        """Enter a step."""
        self.steps.append(step)
        match step:
            case Grant(lease, ttl):
                self.leases[lease] = ttl
            case Compaction(revision):
                self.compacted = revision
            case Request():
                self.model.run(step)
                for operation in step.success:
                    if isinstance(operation, Revoke):
                        del self.leases[operation.lease]
        self._enter()

    def _enter(self) -> None:
        kvs = self.model.find(b"\0", b"\0")
        self.at_revision[self.model.revision] = kvs
        leases = tuple(
            (lease, ttl, tuple(kv.key for kv in kvs if kv.lease == lease)) for lease, ttl in sorted(self.leases.items())
        )
        self.states.append(State(self.model.revision, self.compacted, kvs, leases))


def random_step(rng: Random, number: int, book: Book) -> Step:
    """Any step that the model accepts."""
    value = (b"value %d " % number) * rng.choice((1, 1, 3, 30))
    key, other = rng.sample(KEYS, 2)
    lease = rng.choice([0, *book.leases])
    kind = rng.random()
    if kind < 0.4:
        return Request((Put(key, value, lease),))
    if kind < 0.5:
        return Request((Delete(key, rng.choice((b"", b"", b"e"))),))
    if kind < 0.7:
        compare = Compare(key, "version", rng.randrange(3))
        return Request((Put(key, value), Put(other, value, lease)), (compare,), (Delete(key), Get(b"a", b"z")))
    if kind < 0.8:
        return Grant(number + 1, 1000 + number)
    if kind < 0.86 and book.leases:
        return Request((Revoke(rng.choice(sorted(book.leases))),))
    if kind < 0.92 and book.model.revision > book.compacted + 2:
        return Compaction(rng.randrange(book.compacted + 1, book.model.revision + 1))
    if kind < 0.95:
        return Snapshot()
    return Request((Put(key, value),))


def record_run(member: Member, *, seed: int, steps: int, book: Book) -> None:
    """Run a member with random steps in random order, with marks ``("proposed", n)`` and ``("answered", n)``.

    n is the number of the book's state in which the request is carried out. The answer to a snapshot promises nothing
    about writes that were not answered themselves, so it is not marked. Ends early when the disk fails.
    """
    rng = Random(seed)
    fs = member.fs

    def answered(number: int) -> Callable[[bytes | KvError], None]:
        def done(result: bytes | KvError) -> None:
            if isinstance(book.steps[number - 1], Snapshot) or member.failure is not None:
                return
            assert isinstance(result, bytes), result
            fs.mark(("answered", number))

        return done

    member.settle()
    for _ in range(steps):
        for _ in range(rng.choice((1, 1, 2, 5))):
            step = random_step(rng, len(book.states), book)
            book.carry_out(step)
            number = len(book.states) - 1
            fs.mark(("proposed", number))
            member.propose(step, answered(number))
        for _ in range(rng.randrange(1, 6)):
            action = rng.random()
            if action < 0.45:
                member.turn()
            elif action < 0.75:
                member.finish_write()
            elif action < 0.9:
                member.save_chunk()
            elif action < 0.95:
                member.work()
            else:
                member.tick()
            if member.failure is not None:
                return
    member.settle()


def window(marks: Sequence[object], start: int = 0) -> tuple[int, int]:
    """Return which states a recovery may give, after these marks: from the last answered to the last proposed."""
    answered = proposed = start
    for mark in marks:
        if isinstance(mark, tuple):
            what, number = mark
            if what == "answered":
                answered = max(answered, number)
            else:
                proposed = max(proposed, number)
    return answered, proposed


def check_recovery(
    image: Image | SimFileSystem, book: Book, bounds: tuple[int, int], *, bug: Bug | None = None
) -> tuple[Member, int]:
    """Start a member from what a crash left, and judge what it holds.

    Returns:
        The member, and the number of the state that it holds.

    Raises:
        AssertionError: it holds less than was answered, more than was proposed, or anything else.
        StartupError: it does not start.
    """
    fs = image if isinstance(image, SimFileSystem) else SimFileSystem(image)
    member = Member(fs, seed=1, bug=bug)
    member.settle()
    assert member.failure is None
    assert member.engine.reads_are_local, "it does not serve"
    found = member.state()
    first, last = bounds
    number = next((at for at in range(last, first - 1, -1) if book.states[at] == found), None)
    if number is None:
        near = [at for at, state in enumerate(book.states) if state.revision == found.revision]
        raise AssertionError(f"recovered to {found}, expected one of the states {first}..{last}; nearest are {near}")
    compacted = max(found.compacted, 1)
    for revision in {compacted, (compacted + found.revision) // 2, found.revision - 1}:
        if compacted <= revision < found.revision:
            assert member.key_values(revision) == book.at_revision[revision], f"history at {revision} differs"
    return member, number


@contextlib.contextmanager
def without_sync(fs: SimFileSystem) -> Iterator[None]:
    """Lets no write become durable by itself: what a forgotten flag would do."""
    apply = fs.apply
    with mock.patch.object(fs, "apply", lambda operation: None if operation[0] == "sync_range" else apply(operation)):
        yield
