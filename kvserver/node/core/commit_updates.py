"""Decides how soon each follower learns of a commit.

A message costs its receiver a turn, and costs the leader a system call before it can respond to its own clients. So a
commit update is sent immediately only if a client of that follower may be waiting for it. The other followers get the
commit index with the next entries, or after a short delay.
"""

from __future__ import annotations

from kvserver import limits
from kvserver.node.core.transport import Transport
from kvserver.raft import Message, MessageType


class CommitUpdates:
    """Tracks which followers have waiting clients, and sends the leader's messages accordingly."""

    def __init__(self) -> None:
        self._requested_at: dict[int, int] = {}
        """The tick at which each peer last made a request on behalf of a client."""
        self._has_watchers: dict[int, bool] = {}
        """Whether each follower reported watchers in its last acknowledgement."""

    def note_request(self, member_id: int, now: int) -> None:
        """Record that a peer has forwarded a client's request."""
        self._requested_at[member_id] = now

    def note_message(self, message: Message, now: int) -> None:
        """Record what a peer's message says about its clients."""
        if message.type is MessageType.APPEND_RESPONSE:
            has_watchers = message.force
            self._has_watchers[message.from_id] = has_watchers
        elif message.type is MessageType.READ_INDEX:
            self.note_request(message.from_id, now)

    def send(self, messages: list[Message], transport: Transport, now: int) -> None:
        """Send messages, but defer the commit updates for followers that have no waiting client."""
        recent_since = now - limits.RECENT_FORWARD_TICKS
        urgent = []
        deferred = []
        for message in messages:
            member_id = message.to_id
            is_awaited = self._has_watchers.get(member_id) or self._requested_at.get(member_id, 0) >= recent_since
            is_commit_update = message.force and message.type is MessageType.APPEND
            if is_commit_update and not is_awaited:
                deferred.append(message)
            else:
                urgent.append(message)
        if urgent:
            transport.send(urgent)
        if deferred:
            transport.send_soon(deferred)


def report_watchers(messages: list[Message]) -> None:
    """Mark a follower's acknowledgements, so that the leader sends it every commit immediately."""
    for message in messages:
        if message.type is MessageType.APPEND_RESPONSE:
            # In an acknowledgement, `force` means that the follower has watchers.
            message.force = True
