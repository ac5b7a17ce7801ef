"""The peer wire format: frames, Raft messages, requests and responses.

A *frame* is a header (length, kind, CRC32-C of kind and payload) followed by the payload. The CRC is needed because
TCP's checksum misses one in 65,536 corrupt packets, and corrupt data would be replicated. All integers are
little-endian. Raft messages carry no sender or receiver: both are implied by the connection, so a message cannot claim
other ids. Entries use the log's encoding (``node.core.log_records``), so a message with thousands of entries costs only
a few C calls.

All input is untrusted. Lengths and counts are checked against the available data, nothing is allocated based on a
declared size, and malformed input raises :class:`PeerProtocolError`. This module does no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import accumulate

from google_crc32c import extend

from kvserver import limits
from kvserver.errors import Code, KvError, ProtocolError
from kvserver.node.core import log_records
from kvserver.raft import ConfState, Entry, Message, MessageType, Snapshot

PROTOCOL = "kvserver-peer/1"
"""The protocol name and version, as sent in the HTTP Upgrade header."""

MESSAGE = 1
"""A Raft message."""
REQUEST = 2
"""The call number, the request kind and the payload."""
RESPONSE = 3
"""The call number and the response."""
ERROR = 4
"""The call number, the error code and the error message."""
PING = 5
"""An arbitrary payload, echoed in the PONG."""
PONG = 6
CHUNK = 7
"""A snapshot chunk."""
END = 8
"""The end of a snapshot, with its chunk count."""
DONE = 9
"""The snapshot is durable at the receiver."""

_KINDS = frozenset(range(MESSAGE, DONE + 1))
HEADER = struct.Struct("<IBI")  # payload bytes, kind, CRC of the payload
_MESSAGE = struct.Struct("<BBQQQQQI")  # type, flags, term, index, log term, commit, reject hint, context bytes
_LENGTH = struct.Struct("<I")
_CALL = struct.Struct("<QB")  # call number, request kind or error code
_RESPONSE = struct.Struct("<Q")  # call number
_SNAPSHOT = struct.Struct("<QQBIIII")  # index, term, auto_leave, lengths of the four id lists

_REJECT, _FORCE, _HAS_SNAPSHOT = 1, 2, 4
_TYPES = {int(kind): kind for kind in MessageType}
_ERRORS = {(error.code, error.message): error for error in ProtocolError.TABLE}


class PeerProtocolError(Exception):
    """A peer sent data that violates the protocol. The connection must be closed."""


def encode_frame(kind: int, payload: bytes) -> bytes:
    """Encode a payload as a frame."""
    return HEADER.pack(len(payload), kind, extend(kind, payload)) + payload


def check_header(length: int, kind: int, bytes_max: int = limits.PEER_FRAME_BYTES_MAX) -> None:
    """Validate a frame header before reading its payload.

    Raises:
        PeerProtocolError: the kind is unknown or the payload is too large.
    """
    if kind not in _KINDS:
        raise PeerProtocolError(f"unknown frame kind {kind}")
    if length > bytes_max:
        raise PeerProtocolError(f"frame of {length} bytes exceeds the limit of {bytes_max}")


def check_payload(kind: int, payload: bytes, crc: int) -> None:
    """Verify a payload's checksum.

    Raises:
        PeerProtocolError: the checksum does not match.
    """
    if extend(kind, payload) != crc:
        raise PeerProtocolError(f"checksum mismatch in a frame of {len(payload)} bytes")


class FrameReader:
    """Splits a byte stream into frames. Hot: all peer traffic passes through it."""

    __slots__ = ("_bytes_max", "_held", "_held_bytes", "_needed")

    def __init__(self, bytes_max: int = limits.PEER_FRAME_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._needed = 0

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Consume received bytes and return the (kind, payload) of each completed frame.

        Raises:
            PeerProtocolError: a frame has an unknown kind, is too large, or is corrupt.
        """
        held = self._held
        if held:
            held.append(data)
            self._held_bytes += len(data)
            if self._held_bytes < self._needed:
                return []
            data = b"".join(held)
            held.clear()
        frames = []
        position, size = 0, len(data)
        needed = HEADER.size
        while position + HEADER.size <= size:
            length, kind, crc = HEADER.unpack_from(data, position)
            start = position + HEADER.size
            end = start + length
            if end > size:
                check_header(length, kind, self._bytes_max)
                needed = end - position
                break
            payload = data[start:end]
            if kind not in _KINDS or extend(kind, payload) != crc:
                check_header(length, kind, self._bytes_max)
                check_payload(kind, payload, crc)
            frames.append((kind, payload))
            position = end
        if position < size:
            held.append(data[position:])
            self._held_bytes = size - position
            self._needed = needed
        return frames


class MessageEncoder:
    """Encodes Raft messages as frames. Hot: two or more per batch of writes (benchmark ``put``, three members).

    Every follower gets the same entries, so the last encoded entries are cached.
    """

    __slots__ = ("_count", "_encoded", "_first", "_last")

    def __init__(self) -> None:
        self._first: Entry | None = None
        self._last: Entry | None = None
        self._count = 0
        self._encoded = b""

    def encode(self, message: Message) -> bytes:
        """Encode a message as a frame."""
        context = message.context
        rest = context
        flags = 0
        if message.reject:
            flags |= _REJECT
        if message.force:
            flags |= _FORCE
        if message.snapshot is not None:
            flags |= _HAS_SNAPSHOT
            snapshot = _encode_snapshot(message.snapshot)
            rest += _LENGTH.pack(len(snapshot)) + snapshot
        if message.entries:
            rest += self._encode_entries(message.entries)
        head = _MESSAGE.pack(
            message.type,
            flags,
            message.term,
            message.index,
            message.log_term,
            message.commit,
            message.reject_hint,
            len(context),
        )
        if not rest:
            return HEADER.pack(_MESSAGE.size, MESSAGE, extend(MESSAGE, head)) + head
        header = HEADER.pack(_MESSAGE.size + len(rest), MESSAGE, extend(extend(MESSAGE, head), rest))
        return b"".join((header, head, rest))

    def _encode_entries(self, entries: Sequence[Entry]) -> bytes:
        if entries[0] is self._first and entries[-1] is self._last and len(entries) == self._count:
            return self._encoded
        parts: list[bytes] = []
        for payload in log_records.encode_entries(entries):
            parts += _LENGTH.pack(len(payload)), payload
        encoded = b"".join(parts)
        if len(encoded) <= limits.PEER_ENCODED_KEPT_BYTES_MAX:
            self._first, self._last, self._count = entries[0], entries[-1], len(entries)
            self._encoded = encoded
        return encoded


def decode_message(payload: bytes, from_id: int, to_id: int) -> Message:
    """Decode a Raft message received from a peer.

    The indexes of proposed entries start at 0 and are meaningless.

    Raises:
        PeerProtocolError: the message is malformed.
    """
    try:
        number, flags, term, index, log_term, commit, hint, context_bytes = _MESSAGE.unpack_from(payload)
        kind = _TYPES[number]
        position = _MESSAGE.size + context_bytes
        context = payload[_MESSAGE.size : position] if context_bytes else b""
        snapshot = None
        if flags & _HAS_SNAPSHOT:
            encoded, position = _take(payload, position)
            snapshot = _decode_snapshot(encoded)
        entries: list[Entry] = []
        size = len(payload)
        while position < size:
            encoded, position = _take(payload, position)
            entries += log_records.decode_entries(encoded)
    except KeyError as error:
        raise PeerProtocolError(f"unknown type of Raft message: {error}") from error
    except struct.error as error:
        raise PeerProtocolError(f"truncated Raft message of {len(payload)} bytes: {error}") from error
    except log_records.RecordError as error:
        raise PeerProtocolError(f"Raft message contains damaged entries: {error}") from error
    if position != size or flags > _REJECT | _FORCE | _HAS_SNAPSHOT:
        raise PeerProtocolError(f"Raft message of {size} bytes does not match its header")
    return Message(
        kind,
        to_id,
        from_id,
        term,
        index,
        log_term,
        commit,
        bool(flags & _REJECT),
        hint,
        bool(flags & _FORCE),
        context,
        entries,
        snapshot,
    )


def _take(payload: bytes, position: int) -> tuple[bytes, int]:
    """Return the length-prefixed field at ``position``, and its end offset."""
    (length,) = _LENGTH.unpack_from(payload, position)
    start = position + _LENGTH.size
    return payload[start : start + length], start + length


def _encode_snapshot(snapshot: Snapshot) -> bytes:
    state = snapshot.conf_state
    lists = (state.voters, state.learners, state.voters_outgoing, state.learners_next)
    ids = [one for ids in lists for one in ids]
    head = _SNAPSHOT.pack(snapshot.index, snapshot.term, state.auto_leave, *map(len, lists))
    return head + struct.pack(f"<{len(ids)}Q", *ids) + snapshot.data


def _decode_snapshot(payload: bytes) -> Snapshot:
    index, term, auto_leave, *counts = _SNAPSHOT.unpack_from(payload)
    if sum(counts) * 8 > len(payload):
        raise PeerProtocolError(f"a snapshot of {len(payload)} bytes claims {sum(counts)} members")
    position = _SNAPSHOT.size
    ids = struct.unpack_from(f"<{sum(counts)}Q", payload, position)
    voters, learners, outgoing, learners_next = (
        ids[end - count : end] for count, end in zip(counts, accumulate(counts), strict=True)
    )
    state = ConfState(voters, learners, outgoing, learners_next, bool(auto_leave))
    return Snapshot(index, term, state, payload[position + 8 * len(ids) :])


def encode_request(number: int, kind: int, payload: bytes) -> bytes:
    """Encode a request as a frame."""
    return encode_frame(REQUEST, _CALL.pack(number, kind) + payload)


def decode_request(payload: bytes) -> tuple[int, int, bytes]:
    """Decode a request into its call number, kind and payload.

    Raises:
        PeerProtocolError: the request is truncated.
    """
    try:
        number, kind = _CALL.unpack_from(payload)
    except struct.error as error:
        raise PeerProtocolError(f"truncated request of {len(payload)} bytes") from error
    return number, kind, payload[_CALL.size :]


def encode_response(number: int, result: bytes | KvError) -> bytes:
    """Encode a response or an error as a frame."""
    if isinstance(result, KvError):
        return encode_frame(ERROR, _CALL.pack(number, result.code) + result.message.encode())
    return encode_frame(RESPONSE, _RESPONSE.pack(number) + result)


def decode_response(kind: int, payload: bytes) -> tuple[int, bytes | KvError]:
    """Decode a response into its call number and result. Known protocol errors are restored to their own class.

    Raises:
        PeerProtocolError: the response is truncated, or its error message is not UTF-8.
    """
    try:
        if kind == RESPONSE:
            (number,) = _RESPONSE.unpack_from(payload)
            return number, payload[_RESPONSE.size :]
        number, code = _CALL.unpack_from(payload)
        message = payload[_CALL.size :].decode()
    except (struct.error, UnicodeDecodeError) as error:
        raise PeerProtocolError(f"cannot decode a response of {len(payload)} bytes: {error}") from error
    known = _ERRORS.get((code, message))
    return number, known() if known is not None else KvError(message, code if code <= Code.UNAUTHENTICATED else None)
