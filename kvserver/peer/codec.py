"""The encoding between members: frames, Raft messages, questions and their answers.

A *frame* is a small header (length, kind, CRC32-C of kind and payload) and its payload; frames follow each other on a
connection. TCP's own checksum lets one in 65,536 damaged packets through, and what is damaged here would be replicated.
Everything is little-endian. A Raft message does not carry who speaks to whom: a connection belongs to two members, and
every message on the connection counts as theirs, whatever the message claims. Entries travel as in the log
(``node.core.formats``), so a message with thousands of them costs a handful of C calls.

What is read here comes from outside: lengths and counts are checked against what is there, nothing is allocated because
a number says so, and whatever does not fit raises :class:`PeerProtocolError`. Sockets must not live here.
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
"""Name and version of what is described here, as the HTTP upgrade names it."""

MESSAGE = 1
"""A Raft message."""
QUESTION = 2
"""Number of the call, kind of the question, its argument."""
ANSWER = 3
"""Number of the call, the answer."""
REFUSAL = 4
"""Number of the call, the error's code and text."""
PING = 5
"""Anything; it comes back as it is."""
PONG = 6
CHUNK = 7
"""A piece of a snapshot."""
END = 8
"""The end of a snapshot: how many chunks it had."""
DONE = 9
"""The snapshot is durable at the receiver."""

_KINDS = frozenset(range(MESSAGE, DONE + 1))
HEADER = struct.Struct("<IBI")  # payload bytes, kind, CRC of the payload
_MESSAGE = struct.Struct("<BBQQQQQI")  # type, flags, term, index, log term, commit, reject hint, context bytes
_LENGTH = struct.Struct("<I")
_CALL = struct.Struct("<QB")  # number, kind of question or code of error
_ANSWER = struct.Struct("<Q")  # number
_SNAPSHOT = struct.Struct("<QQBIIII")  # index, term, leaves by itself, counts of the four lists of ids

_REJECT, _FORCE, _HAS_SNAPSHOT = 1, 2, 4
_TYPES = {int(kind): kind for kind in MessageType}
_ERRORS = {(error.code, error.message): error for error in ProtocolError.TABLE}


class PeerProtocolError(Exception):
    """Bytes that no member of this protocol version sends; the connection they came over is of no use any more."""


def encode_frame(kind: int, payload: bytes) -> bytes:
    """Put a payload into a frame."""
    return HEADER.pack(len(payload), kind, extend(kind, payload)) + payload


def check_header(length: int, kind: int, bytes_max: int = limits.PEER_FRAME_BYTES_MAX) -> None:
    """Check what a frame's header says before anything is read for it.

    Raises:
        PeerProtocolError: the kind is unknown, or the payload larger than any may be.
    """
    if kind not in _KINDS:
        raise PeerProtocolError(f"a frame is of unknown kind {kind}")
    if length > bytes_max:
        raise PeerProtocolError(f"a frame claims {length} bytes; at most {bytes_max} are allowed")


def check_payload(kind: int, payload: bytes, crc: int) -> None:
    """Check a payload against its header.

    Raises:
        PeerProtocolError: it was damaged on its way.
    """
    if extend(kind, payload) != crc:
        raise PeerProtocolError(f"a frame of {len(payload)} bytes was damaged on its way: its checksum differs")


class FrameReader:
    """Cuts what a connection brings into frames. Hot: every byte between members goes through it."""

    __slots__ = ("_bytes_max", "_held", "_held_bytes", "_needed")

    def __init__(self, bytes_max: int = limits.PEER_FRAME_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._needed = 0

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Take what was read; return the (kind, payload) of each frame that is complete now.

        Raises:
            PeerProtocolError: a frame is of unknown kind, larger than any may be, or damaged.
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
    """Writes Raft messages as frames. Hot: two or more for every batch of writes (benchmark ``put``, three members).

    The same entries go to every follower, so the last ones are remembered in their encoded form.
    """

    __slots__ = ("_count", "_encoded", "_first", "_last")

    def __init__(self) -> None:
        self._first: Entry | None = None
        self._last: Entry | None = None
        self._count = 0
        self._encoded = b""

    def encode(self, message: Message) -> bytes:
        """Return a message as a frame."""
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
    """Read a Raft message that one member sent to another.

    Proposed entries come with an index, which counts from 0 and means nothing.

    Raises:
        PeerProtocolError: it is not one.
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
        raise PeerProtocolError(f"a Raft message is of unknown type {error}") from error
    except struct.error as error:
        raise PeerProtocolError(f"a Raft message of {len(payload)} bytes is cut off: {error}") from error
    except log_records.RecordError as error:
        raise PeerProtocolError(f"a Raft message holds damaged entries: {error}") from error
    if position != size or flags > _REJECT | _FORCE | _HAS_SNAPSHOT:
        raise PeerProtocolError(f"a Raft message of {size} bytes does not hold what its header says")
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
    """Return the piece with a length before it at a position, and where it ends."""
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


def encode_question(number: int, kind: int, payload: bytes) -> bytes:
    """Put a question into a frame."""
    return encode_frame(QUESTION, _CALL.pack(number, kind) + payload)


def decode_question(payload: bytes) -> tuple[int, int, bytes]:
    """Read the number of the call, the kind of the question and its argument.

    Raises:
        PeerProtocolError: it is too short.
    """
    try:
        number, kind = _CALL.unpack_from(payload)
    except struct.error as error:
        raise PeerProtocolError(f"a question has {len(payload)} bytes only") from error
    return number, kind, payload[_CALL.size :]


def encode_answer(number: int, result: bytes | KvError) -> bytes:
    """Put the answer to a question, or why there is none, into a frame."""
    if isinstance(result, KvError):
        return encode_frame(REFUSAL, _CALL.pack(number, result.code) + result.message.encode())
    return encode_frame(ANSWER, _ANSWER.pack(number) + result)


def decode_answer(kind: int, payload: bytes) -> tuple[int, bytes | KvError]:
    """Read the number of the call and what came of it; an error of the protocol comes back as its own class.

    Raises:
        PeerProtocolError: it is too short, or not text where text belongs.
    """
    try:
        if kind == ANSWER:
            (number,) = _ANSWER.unpack_from(payload)
            return number, payload[_ANSWER.size :]
        number, code = _CALL.unpack_from(payload)
        message = payload[_CALL.size :].decode()
    except (struct.error, UnicodeDecodeError) as error:
        raise PeerProtocolError(f"an answer of {len(payload)} bytes cannot be read: {error}") from error
    known = _ERRORS.get((code, message))
    return number, known() if known is not None else KvError(message, code if code <= Code.UNAUTHENTICATED else None)
