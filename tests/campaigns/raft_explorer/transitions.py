"""The states of single members and the transitions between them, for the exhaustive search.

Many states of a cluster share the state of one member, so each transition is computed on the real core only once.
"""

from __future__ import annotations

import pickle
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvserver.raft import ConfState, Entry, ReadState, Snapshot
from tests.campaigns.raft_explorer.events import PROCESS, Event, Packet, Step
from tests.campaigns.raft_explorer.invariants import View, ViolationError
from tests.campaigns.raft_explorer.member import Member

IGNORED_ATTRIBUTES = {
    # These are constant, follow from other attributes, or are only reported.
    *("config", "_logger", "_handlers", "_soft_state", "_outstanding", "_witnessed", "leader_commit_index"),
    # These attributes depend on ticks, which no scenario uses.
    *("_election_elapsed", "_heartbeat_elapsed", "_election_timeout", "heartbeats", "silent_ticks", "was_active"),
    # No scenario reaches the limit on uncommitted bytes.
    *("bytes_total", "_mark_bytes", "_mark_index", "_bytes_allowed", "_bytes_ceiling"),
}
"""Cores that differ only in these attributes count as the same state."""


def _freeze(value: Any) -> Hashable:
    """Return a hashable form of an object of the core."""
    if value is None or isinstance(value, int | bytes | tuple | ConfState | Entry | Snapshot):
        return value
    if isinstance(value, list | deque):
        return tuple([_freeze(item) for item in value])
    if isinstance(value, dict):
        return tuple([(key, _freeze(value[key])) for key in sorted(value)])
    attributes = getattr(value, "__dict__", None) or value.__slots__
    return tuple([_freeze(getattr(value, name)) for name in sorted(attributes) if name not in IGNORED_ATTRIBUTES])


@dataclass(eq=False, slots=True)
class MemberState:
    """A state of one member, with the transitions computed so far. Equal states are the same object."""

    member_id: int
    pickled: bytes
    view: View
    durable_term: int
    record_count: int
    """The number of records in the write in flight."""
    by_event: dict[Event, Transition] = field(default_factory=dict)
    by_inbox: dict[int, list[Transition]] = field(default_factory=dict)


class Transition(NamedTuple):
    """The outcome of one step. ``sent`` is a mask of :class:`PacketMasks`."""

    step: Step
    source: MemberState
    target: MemberState
    sent: int = 0
    read_states: Sequence[ReadState] = ()
    violation: ViolationError | None = None

    @property
    def only_sends(self) -> bool:
        """Whether it has no effect other than the packets that it may send."""
        return self.target is self.source and not self.read_states and not self.violation


class PacketMasks:
    """Gives each deliverable packet a bit, so that a set of packets is an integer."""

    def __init__(self, is_deliverable: Callable[[Packet], bool]) -> None:
        self._is_deliverable = is_deliverable
        self._bits: dict[Packet, int] = {}
        self._responses: Counter[tuple[int, int]] = Counter()
        """The mask of the responses for each recipient and term."""
        self.addressed_to: Counter[int] = Counter()

    def encode(self, packets: Iterable[Packet]) -> int:
        mask = 0
        for packet in filter(self._is_deliverable, packets):
            bit = self._bits.setdefault(packet, 1 << len(self._bits))
            self.addressed_to[packet.to_id] |= bit
            if packet.type.name.endswith("RESPONSE"):
                self._responses[packet.to_id, packet.term] |= bit
            mask |= bit
        return mask

    def decode(self, mask: int) -> list[Packet]:
        return [packet for packet, bit in self._bits.items() if mask & bit]

    def obsolete(self, members: Iterable[MemberState]) -> int:
        """Return the responses that will always be ignored, because their recipient is durably in a later term."""
        mask = 0
        for member in members:
            for term in range(1, member.durable_term):
                mask |= self._responses[member.member_id, term]
        return mask


class Transitions:
    """Computes and caches the transitions of one search."""

    def __init__(self, masks: PacketMasks) -> None:
        self._masks = masks
        self._states: dict[Hashable, MemberState] = {}

    def state_of(self, member: Member) -> MemberState:
        records = member.pending_records()
        promises = member.writing.messages_after_persist if member.writing else None
        key = _freeze([member.node, member.disk, records, promises, member.unapplied, member.read_requests])
        if key not in self._states:
            term = member.disk.hard_state.term
            self._states[key] = MemberState(member.id, pickle.dumps(member), member.view(), term, len(records))
        return self._states[key]

    def on_event(self, state: MemberState, event: Event) -> Transition:
        if event not in state.by_event:
            state.by_event[event] = self._compute(state, Step(state.member_id, (event, *PROCESS)))
        return state.by_event[event]

    def on_io(self, state: MemberState, network: int) -> list[Transition]:
        """Return the transitions in which a member finishes its write or receives a packet, if they have an effect."""
        inbox = network & self._masks.addressed_to[state.member_id]
        if inbox not in state.by_inbox:
            events = [("persist",), *(("receive_bounded", packet) for packet in self._masks.decode(inbox))]
            transitions = [self.on_event(state, event) for event in events]
            state.by_inbox[inbox] = [one for one in transitions if one.sent or not one.only_sends]
        return state.by_inbox[inbox]

    def _compute(self, state: MemberState, step: Step) -> Transition:
        member = pickle.loads(state.pickled)
        try:
            output = member.run(step.events)
        except ViolationError as violation:
            return Transition(step, state, state, violation=violation)
        return Transition(step, state, self.state_of(member), self._masks.encode(output.packets), output.read_states)
