"""What can happen to a member, as hashable values that can be stored, compared and replayed."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, NamedTuple

from kvserver.raft import Entry, Message, MessageType, Snapshot

Event = tuple[Any, ...]
"""The name of a method of ``Member``, followed by its arguments."""

PROCESS: tuple[Event, ...] = (("turn",), ("apply",), ("turn",))
"""The events with which a member does all the work that does not wait for its disk."""

_MESSAGE_FIELDS = [field.name for field in fields(Message)]


class Step(NamedTuple):
    """Consecutive events of one member, after which the invariants are checked."""

    member_id: int
    events: tuple[Event, ...]

    def __str__(self) -> str:
        events = ", ".join(" ".join(map(str, event)) for event in self.events)
        return f"member {self.member_id}: {events}"


class Packet(NamedTuple):
    """An immutable ``Message``."""

    type: MessageType
    to_id: int
    from_id: int
    term: int
    index: int
    log_term: int
    commit: int
    reject: bool
    reject_hint: int
    force: bool
    context: bytes
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None

    @classmethod
    def of(cls, message: Message) -> Packet:
        values = {name: getattr(message, name) for name in _MESSAGE_FIELDS}
        values["entries"] = tuple(message.entries)
        return cls(**values)

    def message(self) -> Message:
        values = self._asdict()
        values["entries"] = list(self.entries)
        return Message(**values)

    def __str__(self) -> str:
        parts = [f"{self.type.name} from {self.from_id}"]
        for name in ("term", "index", "log_term", "commit", "reject", "reject_hint", "force", "context"):
            if value := getattr(self, name):
                parts.append(f"{name}={value}")
        for entry in self.entries:
            parts.append(f"{'change' if entry.type else 'entry'}={entry.index}@{entry.term}")
        if self.snapshot:
            parts.append(f"snapshot={self.snapshot.index}")
        return " ".join(parts)
