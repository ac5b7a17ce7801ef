"""The receiving end of a peer connection: Raft messages, requests and pings."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from functools import partial

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core import leader_calls
from kvserver.node.core.transport import Receiver, Result, whole
from kvserver.peer import codec
from kvserver.peer.codec import PeerProtocolError
from kvserver.peer.connection import PeerConnection
from kvserver.raft import Message


class Incoming:
    """A connection that a peer opened to this member. Hot: see ``codec.MessageEncoder``.

    Args:
        sock: the connected socket.
        from_id: the peer's member id.
        process_id: the peer's process id.
        to_id: this member's id.
        receiver: handles the messages and requests.
        on_lost: called once with the reason the connection closed.
    """

    __slots__ = ("_connection", "_receiver", "_seen_bytes", "_silent_checks", "from_id", "process_id", "to_id")

    def __init__(
        self,
        sock: socket.socket,
        *,
        from_id: int,
        process_id: str,
        to_id: int,
        receiver: Receiver,
        on_lost: Callable[[str], None],
    ) -> None:
        self.from_id = from_id
        self.process_id = process_id
        self.to_id = to_id
        self._receiver = receiver
        self._seen_bytes = 0
        self._silent_checks = 0
        self._connection = PeerConnection(sock, self._take, on_lost)

    @property
    def bytes_received(self) -> int:
        """Bytes received so far."""
        return self._connection.bytes_received

    def check(self) -> None:
        """Close the connection if it has been idle for several checks. The peer pings once per check interval."""
        received = self._connection.bytes_received
        self._silent_checks = self._silent_checks + 1 if received == self._seen_bytes else 0
        self._seen_bytes = received
        if self._silent_checks > 2 * limits.PEER_PINGS_LOST_MAX:
            self.close("idle timeout")

    def close(self, reason: str) -> None:
        """Close the connection."""
        self._connection.close(reason)

    def _take(self, frames: Sequence[tuple[int, bytes]]) -> None:
        """Handle the frames of one read. Raft messages are delivered as one batch."""
        messages: list[Message] = []
        for kind, payload in frames:
            if kind == codec.MESSAGE:
                messages.append(codec.decode_message(payload, self.from_id, self.to_id))
            elif kind == codec.REQUEST:
                number, call_kind, argument = codec.decode_request(payload)
                self._receiver.answer(self.from_id, call_kind, argument, partial(self._respond, number, call_kind))
            elif kind == codec.PING:
                self._connection.post(codec.encode_frame(codec.PONG, payload))
            else:
                raise PeerProtocolError(f"unexpected frame of kind {kind}: expected a message or a request")
        if messages:
            self._receiver.step(messages)

    def _respond(self, number: int, call_kind: int, result: Result) -> None:
        connection = self._connection
        # If the connection has closed, the peer has already abandoned the request.
        if not connection.is_open:
            return
        if isinstance(result, KvError):
            connection.post(codec.encode_response(number, result))
        elif call_kind == leader_calls.PROPOSE:
            # The response to a proposal is not urgent, because the follower learns the outcome from the log.
            connection.post_later(codec.encode_response(number, whole(result)))
        else:
            connection.post(codec.encode_response(number, whole(result)))
