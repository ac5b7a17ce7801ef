"""The values that go into and come out of the core: entries, messages, states, and ``Ready``.

Everything here is immutable by agreement. Entries and messages are shared between the log, several readies and the
network without copies, so nobody may change one after it was made. Ids are positive 64-bit numbers, 0 means nobody;
indexes and terms start at 1, 0 means none.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple


class EntryType(IntEnum):
    """What an entry's data is; stands on disk, never renumber."""

    NORMAL = 0
    CONF_CHANGE = 1


class Entry:
    """One log entry. Hot: one is made for every client write (benchmark ``put``).

    A plain ``__slots__`` class, by measurement (Python 3.11, ns to make one and to read three fields): tuple 95 and 22,
    NamedTuple 650 and 80 (235 and 80 through ``tuple.__new__``), slots class 375 and 29. An entry is made once and read
    in at least three places (record, apply, append), and ``entry[3]`` reads badly: the slots class wins.
    """

    __slots__ = ("data", "index", "term", "type")

    def __init__(self, term: int, index: int, type: int, data: bytes) -> None:
        self.term = term
        self.index = index
        self.type = type
        self.data = data

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Entry):
            return NotImplemented
        return (
            self.term == other.term
            and self.index == other.index
            and self.type == other.type
            and self.data == other.data
        )

    def __hash__(self) -> int:
        return hash((self.term, self.index))

    def __repr__(self) -> str:
        return f"Entry(term={self.term}, index={self.index}, type={self.type}, data={self.data!r})"


class HardState(NamedTuple):
    """What must survive a crash besides entries (Raft paper, figure 2).

    ``commit`` is a hint that saves time after a restart; term and vote are promises.
    """

    term: int = 0
    vote: int = 0
    commit: int = 0


class Acknowledged(NamedTuple):
    """A lower bound of what is on one member's disk, as another member has witnessed it.

    It stays true forever, so it can arrive late or twice: a member that is below it has been rolled back.

    Attributes:
        term: a term that the member had made durable.
        has_voted: whether it had also voted in that term.
        log_index: a committed entry that it had made durable. Uncommitted ones may be overwritten, and do not count.
        committed: term and index of the last entry that the witness knows to be committed. The member need not have
            it, but every future leader must.
    """

    term: int = 0
    has_voted: bool = False
    log_index: int = 0
    committed: tuple[int, int] = (0, 0)

    def merged(self, other: Acknowledged) -> Acknowledged:
        """Return the bound that follows from both."""
        term, has_voted = max(self[:2], other[:2])
        return Acknowledged(term, has_voted, max(self.log_index, other.log_index), max(self.committed, other.committed))


class Role(IntEnum):
    """What a member is at the moment."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class SoftState(NamedTuple):
    """What is worth knowing but need not be kept."""

    leader_id: int = 0
    role: Role = Role.FOLLOWER


@dataclass(frozen=True, slots=True)
class ConfState:
    """A configuration as it goes into snapshots; all ids sorted.

    Attributes:
        voters: the (incoming) voters.
        learners: receive the log but do not count.
        voters_outgoing: the voters being left, while the configuration is joint; else empty.
        learners_next: outgoing voters that become learners when the joint configuration is left.
        auto_leave: the leader proposes to leave the joint configuration by itself.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False

    def __str__(self) -> str:
        """Name the members as logs do: ``voters 1 2 3, learners 4``."""
        parts = {
            "voters": self.voters,
            "leaving": self.voters_outgoing,
            "learners": self.learners,
            "learners next": self.learners_next,
        }
        return ", ".join(" ".join([what, *(f"{member:x}" for member in ids)]) for what, ids in parts.items() if ids)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state after ``index``, by name.

    ``data`` is opaque: small states and tests carry the state itself, everybody else sends it beside the messages and
    leaves ``data`` empty.
    """

    index: int = 0
    term: int = 0
    conf_state: ConfState = ConfState()
    data: bytes = b""


class MessageType(IntEnum):
    """What a message says. The numbers stand on the wire: never change one, nor use 10 and 13 again.

    The fields that each type uses, besides ``to_id``, ``from_id`` and ``term``:

    ======================= =======================================================================================
    APPEND                  entries after (index, log_term), commit
    APPEND_RESPONSE         index = last matching index; or reject, index = the refused one, reject_hint and log_term
    HEARTBEAT               commit (never beyond what the follower is known to have) and log_term = its entry's term,
                            index = the last committed entry on the leader's disk, context = read round
    HEARTBEAT_RESPONSE      context as received
    VOTE, PRE_VOTE          index and log_term of the last entry, force = leadership is being handed over
    (PRE_)VOTE_RESPONSE     reject; then also index = commit index and log_term = its entry's term
    SNAPSHOT                snapshot
    READ_INDEX              context (asked by a follower; term 0)
    READ_INDEX_RESPONSE     index, context
    TIMEOUT_NOW             campaign at once
    ======================= =======================================================================================
    """

    APPEND = 1
    APPEND_RESPONSE = 2
    HEARTBEAT = 3
    HEARTBEAT_RESPONSE = 4
    VOTE = 5
    VOTE_RESPONSE = 6
    PRE_VOTE = 7
    PRE_VOTE_RESPONSE = 8
    SNAPSHOT = 9
    READ_INDEX = 11
    READ_INDEX_RESPONSE = 12
    TIMEOUT_NOW = 14


@dataclass(slots=True)
class Message:
    """What one member says to another; :class:`MessageType` tells which fields count.

    Not frozen, because that more than doubles what it costs to make one, and a write on three members takes eight.
    """

    type: MessageType
    to_id: int
    from_id: int
    term: int = 0
    index: int = 0
    log_term: int = 0
    commit: int = 0
    reject: bool = False
    reject_hint: int = 0
    force: bool = False
    context: bytes = b""
    entries: list[Entry] = field(default_factory=list)
    snapshot: Snapshot | None = None


@dataclass(frozen=True, slots=True)
class ReadState:
    """A read is linearizable once the state is applied up to ``index``."""

    index: int
    context: bytes


class InitialState(NamedTuple):
    """What a member has on disk when it starts.

    Attributes:
        hard_state: the last one written.
        snapshot: index, term and configuration of the state that the application starts from; index 0 for none. A new
            cluster may be given its voters by ``Snapshot(0, 0, ConfState(voters=...))``; then every member that ever
            joins has to begin with the same, since it is not in the log. (``RawNode.bootstrap`` puts it there.)
        entries: those after the snapshot, without gaps.
        applied: the application has applied the entries up to this index already; they are kept for members that lag.
            The snapshot's configuration includes their changes.
    """

    hard_state: HardState = HardState()
    snapshot: Snapshot = Snapshot()
    entries: tuple[Entry, ...] | list[Entry] = ()
    applied: int = 0


class Ready:
    """What the caller has to do now. Hot: one for every batch (benchmark ``put``).

    Order, after etcd-io/raft with asynchronous storage:

    1. ``messages`` may leave at once, before anything is durable.
    2. ``snapshot``, ``hard_state`` and ``entries`` are written, in one batch in this order. (If a crash can leave part
       of a batch, then a first part: a commit index beyond the last entry found is lowered to it.) Entries replace
       those of the same and higher indexes.
    3. When all of it is durable: ``messages_after_persist`` leave, and ``RawNode.persisted(ready)`` is called; not
       necessarily in this order. This holds for every ready for which ``needs_persist`` is true, even if it has
       nothing to write.
    4. ``committed_entries`` can be applied at any time after they were handed out (they are durable here), in order;
       then ``RawNode.applied_to`` is called. A snapshot is loaded first, once durable, and reported by
       ``applied_to(snapshot.index)``: no committed entries are handed out between it and that call.

    Attributes:
        hard_state: to write, or None if it did not change.
        entries: to write.
        snapshot: to write and to load, or None.
        committed_entries: to apply, bounded by count and bytes.
        messages: to send now.
        messages_after_persist: to send once this ready is durable: votes and acknowledgements.
        read_states: reads that became linearizable at an index.
        soft_state: role and leader, or None if they did not change.
        needs_persist: whether ``RawNode.persisted`` has to be called with this ready.
    """

    __slots__ = (
        "committed_entries",
        "entries",
        "hard_state",
        "messages",
        "messages_after_persist",
        "needs_persist",
        "read_states",
        "snapshot",
        "soft_state",
    )

    def __init__(self) -> None:
        self.hard_state: HardState | None = None
        self.entries: list[Entry] = []
        self.snapshot: Snapshot | None = None
        self.committed_entries: list[Entry] = []
        self.messages: list[Message] = []
        self.messages_after_persist: list[Message] = []
        self.read_states: list[ReadState] = []
        self.soft_state: SoftState | None = None
        self.needs_persist = False
