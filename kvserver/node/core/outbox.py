"""Raft messages that nobody waits for: held for a moment, so that many become one.

With three members a put needs one follower. The other one then wakes, writes and answers once for many puts::

    held   append 5 | commit 5 | append 6 | commit 6 | heartbeat of read round 8 | heartbeat of round 9
    sent   append 5 and 6, commit 6 | heartbeat of round 9

To Raft this is a network that delays and loses messages, so safety does not depend on it. The caller brings the time.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvserver import limits
from kvserver.raft import Message, MessageType


class Outbox:
    """The appends and heartbeats that are held for each member."""

    def __init__(self) -> None:
        self._held: dict[int, tuple[float, list[Message]]] = {}

    @property
    def due_at(self) -> float | None:
        """When the next messages have to leave; None if none are held."""
        return min((due for due, _ in self._held.values()), default=None)

    def hold(self, messages: Sequence[Message], now: float) -> None:
        """Keep messages; those for one member leave together, when the first of them has waited long enough."""
        for message in messages:
            held = self._held.get(message.to_id)
            if held is None:
                self._held[message.to_id] = now + limits.PEER_NEWS_SECONDS, [message]
            else:
                _add(held[1], message)

    def along_with(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Return messages that leave now, each behind what was held for its receiver."""
        if not self._held:
            return messages
        leaving: list[Message] = []
        for message in messages:
            held = self._held.pop(message.to_id, None)
            if held is None:
                leaving.append(message)
            else:
                _add(held[1], message)
                leaving += held[1]
        return leaving

    def take_due(self, now: float) -> list[Message]:
        """Return the messages whose time has come."""
        members = [member for member, (due, _) in self._held.items() if due <= now]
        return [message for member in members for message in self._held.pop(member)[1]]


def _add(queue: list[Message], message: Message) -> None:
    """Queue a message, as part of the last one of its type if one message can say both."""
    for position in range(len(queue) - 1, -1, -1):
        if queue[position].type is message.type:
            both = _merged(queue[position], message)
            if both is None:
                break
            queue[position] = both
            return
    queue.append(message)


def _merged(first: Message, second: Message) -> Message | None:
    """Return one message for two heartbeats or two appends; None if they have to stay two."""
    if first.term != second.term:
        return None
    if not first.entries:
        return second
    if second.index != first.index + len(first.entries):
        return None
    entries = first.entries
    if second.entries:
        if len(entries) + len(second.entries) > limits.PEER_MERGED_ENTRIES_MAX:
            return None
        entries = [*entries, *second.entries]
        if sum([len(entry.data) for entry in entries]) > limits.PEER_MERGED_BYTES_MAX:
            return None
    return Message(
        MessageType.APPEND,
        first.to_id,
        first.from_id,
        first.term,
        first.index,
        first.log_term,
        second.commit,
        entries=entries,
    )
