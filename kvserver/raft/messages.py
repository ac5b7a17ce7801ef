"""The input and output types of the Raft core: entries, messages, states and ``Ready``.

Treat all values as immutable. Entries and messages are shared between the log, readies and the network without copying.
IDs are positive 64-bit integers, and indexes and terms start at 1. In all three, 0 means none.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple


class EntryType(IntEnum):
    """The type of an entry's data. The values are persisted: never renumber them."""

    NORMAL = 0
    CONF_CHANGE = 1


class Entry:
    """A log entry. Hot path: created for every client write (benchmark ``put``).

    Measured on Python 3.11, in ns to create one and to read three fields: tuple 95 and 22, NamedTuple 650 and 80 (235
    and 80 through ``tuple.__new__``), slots class 375 and 29. An entry is created once and read in at least three
    places (record, apply, append), and ``entry[3]`` is hard to read, so this is a slots class.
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
    """The state that must survive a crash, in addition to the entries (Raft paper, figure 2).

    Term and vote are required for safety. ``commit`` is a hint that speeds up restarts.
    """

    term: int = 0
    vote: int = 0
    commit: int = 0


class Acknowledged(NamedTuple):
    """A lower bound on a member's durable state, as observed by another member (the witness).

    The bound holds forever, so it can be delivered late or twice. A member below it has been rolled back.

    Attributes:
        term: A term that the member persisted.
        has_voted: Whether the member also voted in that term.
        log_index: A committed entry that the member persisted. Uncommitted entries can be overwritten and do not count.
        committed: The term and index of the last entry that the witness knows is committed. The member need not have
            it, but every future leader must.
    """

    term: int = 0
    has_voted: bool = False
    log_index: int = 0
    committed: tuple[int, int] = (0, 0)

    def merged(self, other: Acknowledged) -> Acknowledged:
        """Return the combination of both bounds."""
        term, has_voted = max(self[:2], other[:2])
        return Acknowledged(term, has_voted, max(self.log_index, other.log_index), max(self.committed, other.committed))


class Role(IntEnum):
    """A member's current Raft role."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class SoftState(NamedTuple):
    """Volatile state that is useful to the application but is not persisted."""

    leader_id: int = 0
    role: Role = Role.FOLLOWER


@dataclass(frozen=True, slots=True)
class ConfState:
    """A cluster configuration, as stored in snapshots. All IDs are sorted.

    Attributes:
        voters: The (incoming) voters.
        learners: Non-voting members that receive the log.
        voters_outgoing: The old voters of a joint configuration. Otherwise empty.
        learners_next: Outgoing voters that become learners when the joint configuration is left.
        auto_leave: Whether the leader automatically proposes leaving the joint configuration.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False

    def __str__(self) -> str:
        """Format the members for logging: ``voters 1 2 3, learners 4``."""
        parts = {
            "voters": self.voters,
            "leaving": self.voters_outgoing,
            "learners": self.learners,
            "learners next": self.learners_next,
        }
        return ", ".join(" ".join([what, *(f"{member:x}" for member in ids)]) for what, ids in parts.items() if ids)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The metadata of a snapshot of the state at ``index``.

    ``data`` is opaque. Tests and small state machines put the state in it. Other applications leave it empty and send
    the state out of band.
    """

    index: int = 0
    term: int = 0
    conf_state: ConfState = ConfState()
    data: bytes = b""


class MessageType(IntEnum):
    """Raft message types. The values are part of the wire format: never change them, and never reuse 10 or 13.

    The fields that each type uses, besides ``to_id``, ``from_id`` and ``term``:

    ======================= =======================================================================================
    APPEND                  entries after (index, log_term), commit,
                            force = a commit update: it has no entries, and needs a response only if it is rejected
    APPEND_RESPONSE         index = last matching index; or reject, index = rejected index, reject_hint and log_term;
                            force is set by the application: the follower's clients are waiting for commits
    HEARTBEAT               commit (never beyond the follower's match index) and log_term = its entry's term,
                            index = the last committed entry on the leader's disk, context = read round,
                            reject = the follower has not responded for an election timeout, but a quorum has,
                            force = it starts a read round, and the transport may let it overtake appends
    HEARTBEAT_RESPONSE      context and force as received
    VOTE, PRE_VOTE          index and log_term of the last entry, force = leadership transfer
    (PRE_)VOTE_RESPONSE     reject; if set, index = commit index and log_term = its entry's term
    SNAPSHOT                snapshot
    READ_INDEX              context (sent by a follower; term 0)
    READ_INDEX_RESPONSE     index, context
    TIMEOUT_NOW             none; the recipient campaigns immediately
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
    """A message between members. :class:`MessageType` lists the fields that each type uses.

    Not frozen, because that more than doubles the construction cost, and a write on three members takes six messages.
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
    """A member's persisted state at startup.

    Attributes:
        hard_state: The last hard state written.
        snapshot: The index, term and configuration of the application's initial state, with index 0 for none. A new
            cluster can get its voters from ``Snapshot(0, 0, ConfState(voters=...))``. That is not in the log, so every
            future member must start with the same value. ``RawNode.bootstrap`` logs the voters instead.
        entries: The contiguous entries after the snapshot.
        applied: The index up to which the application has already applied the entries, which are kept for lagging
            members. The snapshot's configuration includes their changes.
    """

    hard_state: HardState = HardState()
    snapshot: Snapshot = Snapshot()
    entries: tuple[Entry, ...] | list[Entry] = ()
    applied: int = 0


class Ready:
    """The work that the caller must do next. Hot path: created for every batch (benchmark ``put``).

    The order follows etcd-io/raft with asynchronous storage writes:

    1. ``messages`` can be sent immediately, before anything is durable.
    2. Write ``snapshot``, ``entries`` and ``hard_state`` in one batch, in this order. If a crash can leave a partial
       batch, it must be a prefix, and a commit index beyond the last entry found must be lowered to that entry. Entries
       replace those with the same or higher indexes.
    3. Once the batch is durable, send ``messages_after_persist`` and call ``RawNode.persisted(ready)``, in either
       order. Do this whenever ``needs_persist`` is true, even if there is nothing to write.
    4. Apply ``committed_entries`` in order at any time (they are already durable locally), then call
       ``RawNode.applied_to``. A snapshot is loaded first, once durable, and reported with
       ``applied_to(snapshot.index)``. No committed entries are handed out between the snapshot and that call.

    Attributes:
        hard_state: The hard state to write, or None if unchanged.
        entries: The entries to write.
        snapshot: The snapshot to write and load, or None.
        committed_entries: The entries to apply, bounded by count and size.
        messages: The messages to send now.
        messages_after_persist: The votes and acknowledgements to send once this ready is durable.
        read_states: The confirmed read indexes.
        soft_state: The role and leader, or None if unchanged.
        needs_persist: Whether ``RawNode.persisted`` must be called with this ready.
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
