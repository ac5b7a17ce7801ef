"""The interfaces between a member and the peer network.

``kvserver.peer`` implements :class:`Transport` over TCP, and the simulation over a virtual network. Calls in both
directions run on the loop thread and do not block. A completion callback may run before the call returns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

from kvserver.errors import Code, KvError
from kvserver.raft import Acknowledged, Message


class NotSentError(KvError):
    """A call was not sent because the peer is not connected. It is safe to retry."""

    code = Code.UNAVAILABLE
    message = "kvserver: no connection to the other member"


Result = bytes | list[bytes] | KvError
"""The result of a request: a serialized response (in parts if it is large) or an error."""

Done = Callable[[Result], None]
"""The completion callback of a client or peer request. It is called once, with the result."""

Propose = Callable[[bytes, bytes, object, Done | None], None]
"""Proposes an entry, given its kind, serialized request, parsed request and completion callback."""


def whole(response: bytes | list[bytes]) -> bytes:
    """Return a serialized response as a single buffer."""
    return b"".join(response) if isinstance(response, list) else response


class Transport(Protocol):
    """Carries a member's Raft messages, snapshots and calls to its peers."""

    def set_peers(self, peers: Mapping[int, tuple[str, ...]]) -> None:
        """Replace the set of peers, given as peer URLs by member id."""
        ...

    def send(self, messages: Sequence[Message]) -> None:
        """Send Raft messages, in order per receiver. Undeliverable messages are dropped, because Raft retransmits."""
        ...

    def send_soon(self, messages: Sequence[Message]) -> None:
        """Send empty appends after a short delay.

        They only carry the commit index, and no client is waiting for them. Another append to the same peer during the
        delay supersedes them.
        """
        ...

    def send_snapshot(self, message: Message, chunks: Iterator[bytes], done: Callable[[bool], None]) -> None:
        """Stream a snapshot separately from the messages, so that it never delays them.

        Args:
            message: the Raft message that describes the snapshot; the receiver steps it once the snapshot is durable.
            chunks: the state, serialized lazily.
            done: called once with whether the transfer succeeded.
        """
        ...

    def call(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Send a non-Raft call to a peer, at most once.

        Args:
            member_id: the peer to call.
            kind: the call kind; see ``leader_calls``.
            payload: the request payload.
            done: called once with the response, the peer's error (with its class preserved), :class:`NotSentError`, or
                ``TimeoutConnectionLostError`` if it is unknown whether the call arrived.
        """
        ...


class NullTransport:
    """The no-op transport of a member without peers."""

    def set_peers(self, peers: Mapping[int, tuple[str, ...]]) -> None:
        """Do nothing."""

    def send(self, messages: Sequence[Message]) -> None:
        """Drop the messages."""

    send_soon = send

    def send_snapshot(self, message: Message, chunks: Iterator[bytes], done: Callable[[bool], None]) -> None:
        """Report that the transfer failed."""
        done(False)

    def call(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Fail the call as not sent."""
        done(NotSentError())


class SnapshotReceiver(Protocol):
    """Receives one snapshot streamed by a peer."""

    def write(self, chunk: bytes) -> None:
        """Write the next chunk. Blocks on the disk, so it is called off the loop thread."""
        ...

    def commit(self) -> None:
        """Make the snapshot durable before it is installed. Also blocks."""
        ...

    def abort(self) -> None:
        """Discard the partial snapshot after the stream has failed."""
        ...


class Receiver(Protocol):
    """The member's callbacks for the network."""

    def step(self, messages: Sequence[Message]) -> None:
        """Process Raft messages from a peer."""
        ...

    def receive_snapshot(self, message: Message) -> SnapshotReceiver | None:
        """Start receiving a snapshot; return None to reject it."""
        ...

    def install_snapshot(self, message: Message) -> None:
        """Install the snapshot that ``commit`` made durable."""
        ...

    def answer(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Handle a call from a peer."""
        ...

    def acknowledged_by(self, member_id: int) -> Acknowledged:
        """Return the state that a peer has acknowledged as durable. It is sent to that peer in the handshake."""
        ...

    def check_acknowledged(self, member_id: int, known: Acknowledged) -> None:
        """Check the state that a peer has seen this member acknowledge, before any message on its connection."""
        ...

    def fence(self, reason: str) -> None:
        """Stop permanently, because another process is running with this member's id."""
        ...

    def gone(self, member_id: int) -> None:
        """Report that a peer's process has exited: its host refuses connections."""
        ...

    def unreachable(self, member_id: int) -> None:
        """Report that messages to a peer were dropped."""
        ...
