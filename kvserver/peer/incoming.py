"""The receiving end of a connection that another member opened: Raft messages, questions, pings."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core.transport import Done, Receiver, Result, whole
from kvserver.peer import codec
from kvserver.peer.codec import PeerProtocolError
from kvserver.peer.connection import Connection
from kvserver.raft import Message


class Incoming:
    """A connection that another member opened to this one. Hot: see ``codec.MessageEncoder``.

    Args:
        sock: the connection.
        from_id: the member at its other end.
        process_id: that member's process.
        to_id: this member.
        receiver: gets the messages and questions.
        on_lost: told once why it ended.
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
        self._connection = Connection(sock, self._take, on_lost)

    @property
    def bytes_received(self) -> int:
        """Bytes received so far."""
        return self._connection.bytes_received

    def check(self) -> None:
        """Give the connection up if nothing came for several checks: its other end pings at every one."""
        received = self._connection.bytes_received
        self._silent_checks = self._silent_checks + 1 if received == self._seen_bytes else 0
        self._seen_bytes = received
        if self._silent_checks > 2 * limits.PEER_PINGS_LOST_MAX:
            self.close("nothing comes any more")

    def close(self, reason: str) -> None:
        """End it."""
        self._connection.close(reason)

    def _take(self, frames: Sequence[tuple[int, bytes]]) -> None:
        """Take what one read brought; its Raft messages go on together."""
        messages: list[Message] = []
        for kind, payload in frames:
            if kind == codec.MESSAGE:
                messages.append(codec.decode_message(payload, self.from_id, self.to_id))
            elif kind == codec.QUESTION:
                number, question, argument = codec.decode_question(payload)
                self._receiver.answer(self.from_id, question, argument, self._answer(number))
            elif kind == codec.PING:
                self._connection.post(codec.encode_frame(codec.PONG, payload))
            else:
                raise PeerProtocolError(f"a frame of kind {kind} where messages and questions belong")
        if messages:
            self._receiver.step(messages)

    def _answer(self, number: int) -> Done:
        def done(result: Result) -> None:
            if self._connection.is_open:  # else the other side has given the question up already
                answer = result if isinstance(result, KvError) else whole(result)
                self._connection.post(codec.encode_answer(number, answer))

        return done
