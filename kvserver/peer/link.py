"""One connection that this member has opened to a peer, with its in-flight requests and its pings."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count

from kvserver import limits
from kvserver.errors import TimeoutConnectionLostError
from kvserver.node.core import leader_calls
from kvserver.node.core.transport import Done
from kvserver.peer import codec
from kvserver.peer.codec import PeerProtocolError
from kvserver.peer.connection import PeerConnection

_PING = struct.Struct("<d")


class Link:
    """Matches responses to requests, and closes the connection when the peer stops responding.

    Args:
        sock: the upgraded socket.
        on_pong: called with the time at which an answered ping was sent.
        on_lost: called once with the reason the connection closed, before its requests fail.
    """

    def __init__(self, sock: socket.socket, on_pong: Callable[[float], None], on_lost: Callable[[str], None]) -> None:
        self.connection = PeerConnection(sock, self._take, partial(self._down, on_lost))
        self._on_pong = on_pong
        self._calls: dict[int, Done] = {}
        self._numbers = count(1)
        self._unanswered_pings = 0
        self._backed_up_at = -1

    def call(self, kind: int, payload: bytes, done: Done) -> None:
        """Send a request on the open connection."""
        number = next(self._numbers)
        self._calls[number] = done
        self.connection.post(codec.encode_request(number, kind, payload))
        # Send proposals immediately, because the engine has already batched the writes of this event loop iteration.
        if kind == leader_calls.PROPOSE:
            self.connection.flush()

    def ping(self, now: float) -> None:
        """Send a ping, or close the connection if too many pings went unanswered."""
        connection = self.connection
        if not connection.is_open:
            return
        moved = connection.is_backed_up and connection.bytes_sent != self._backed_up_at
        self._backed_up_at = connection.bytes_sent
        if moved:
            # The peer is slow but still reading. The pings are queued behind other data, so they do not count as lost.
            self._unanswered_pings = 0
        elif self._unanswered_pings >= limits.PEER_PINGS_LOST_MAX:
            connection.close(f"no response to {self._unanswered_pings} pings")
            return
        self._unanswered_pings += 1
        connection.write(codec.encode_frame(codec.PING, _PING.pack(now)))

    def _down(self, on_lost: Callable[[str], None], reason: str) -> None:
        on_lost(reason)
        calls, self._calls = self._calls, {}
        for done in calls.values():
            done(TimeoutConnectionLostError())

    def _take(self, frames: Sequence[tuple[int, bytes]]) -> None:
        for kind, payload in frames:
            if kind in (codec.RESPONSE, codec.ERROR):
                number, result = codec.decode_response(kind, payload)
                done = self._calls.pop(number, None)
                if done is None:
                    raise PeerProtocolError(f"response to unknown request {number}")
                done(result)
            elif kind == codec.PONG and len(payload) == _PING.size:
                self._unanswered_pings = 0
                self._on_pong(*_PING.unpack(payload))
            else:
                raise PeerProtocolError(f"unexpected frame of kind {kind}: expected a response")
