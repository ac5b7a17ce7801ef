"""Frames, messages, questions: what is written comes back, however it is cut, and what is no frame is refused."""

from __future__ import annotations

import struct
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver import errors
from kvserver.errors import KvError
from kvserver.peer import codec
from kvserver.peer.codec import FrameReader, MessageEncoder, PeerProtocolError
from kvserver.raft import ConfState, Entry, Message, MessageType, Snapshot

pytestmark = pytest.mark.slow

ID = st.integers(1, 2**64 - 1)
NUMBER = st.integers(0, 2**64 - 1)
IDS = st.lists(ID, max_size=5).map(tuple)


@st.composite
def entry_lists(draw: st.DrawFn) -> list[Entry]:
    index = draw(st.integers(1, 2**40))
    term = draw(st.integers(1, 2**30))
    entries = []
    for _ in range(draw(st.integers(0, 20))):
        term += draw(st.sampled_from([0, 0, 0, 1]))
        entries.append(Entry(term, index, draw(st.sampled_from([0, 0, 1])), draw(st.binary(max_size=30))))
        index += 1
    return entries


SNAPSHOTS = st.builds(
    Snapshot,
    NUMBER,
    NUMBER,
    st.builds(ConfState, IDS, IDS, IDS, IDS, st.booleans()),
    st.binary(max_size=30),
)


@st.composite
def messages(draw: st.DrawFn) -> Message:
    kind = draw(st.sampled_from(MessageType))
    return Message(
        kind,
        2,
        1,
        *(draw(NUMBER) for _ in range(4)),
        reject=draw(st.booleans()),
        reject_hint=draw(NUMBER),
        force=draw(st.booleans()),
        context=draw(st.binary(max_size=30)),
        entries=draw(entry_lists()),
        snapshot=draw(st.none() | SNAPSHOTS),
    )


def read_all(reader: FrameReader, data: bytes, cuts: list[int]) -> list[tuple[int, bytes]]:
    frames = []
    edges = [0, *sorted(cut % (len(data) + 1) for cut in cuts), len(data)]
    for start, end in pairwise(edges):
        if start < end:
            frames += reader.feed(data[start:end])
    return frames


@given(st.lists(messages(), min_size=1, max_size=5), st.lists(st.integers(0, 2**20), max_size=8))
def test_peer_messages_round_trip_however_the_bytes_are_split(sent: list[Message], cuts: list[int]) -> None:
    encoder = MessageEncoder()
    frames = read_all(FrameReader(), b"".join(map(encoder.encode, sent)), cuts)
    assert [kind for kind, _ in frames] == [codec.MESSAGE] * len(sent)
    assert [codec.decode_message(payload, 1, 2) for _, payload in frames] == sent


def test_decoded_peer_message_takes_its_sender_id_from_the_connection_not_the_payload() -> None:
    frame = MessageEncoder().encode(Message(MessageType.HEARTBEAT, to_id=7, from_id=8, term=3))
    [(_, payload)] = FrameReader().feed(frame)
    message = codec.decode_message(payload, 1, 2)
    assert (message.from_id, message.to_id) == (1, 2)


def test_message_encoder_reuses_the_encoding_of_identical_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    encoded = []
    encode = codec.log_records.encode_entries
    monkeypatch.setattr(codec.log_records, "encode_entries", lambda entries: encoded.append(1) or encode(entries))
    encoder = MessageEncoder()
    entries = [Entry(1, index, 0, b"%d" % index) for index in range(1, 6)]
    parts = [entries, entries[:], entries[1:], entries[:4], entries]
    frames = [encoder.encode(Message(MessageType.APPEND, 2, 1, 1, entries=part)) for part in parts]
    for part, frame in zip(parts, frames, strict=True):
        [(_, payload)] = FrameReader().feed(frame)
        assert codec.decode_message(payload, 1, 2).entries == part
    assert len(encoded) == 4


@given(messages(), st.data())
def test_flipped_bit_in_a_peer_frame_raises_peer_protocol_error(message: Message, data: st.DataObject) -> None:
    frame = bytearray(MessageEncoder().encode(message))
    # Skip the four bytes of the length field, because a corrupt length could make the reader wait for more data.
    bit = data.draw(st.integers(8 * 4, 8 * len(frame) - 1))
    frame[bit // 8] ^= 1 << bit % 8
    with pytest.raises(PeerProtocolError):
        FrameReader().feed(bytes(frame))


@given(messages(), st.data())
def test_truncated_peer_message_is_rejected_or_decodes_to_a_prefix_of_its_entries(
    message: Message, data: st.DataObject
) -> None:
    [(_, payload)] = FrameReader().feed(MessageEncoder().encode(message))
    cut = data.draw(st.integers(0, len(payload) - 1))
    try:
        shorter = codec.decode_message(payload[:cut], 1, 2)
    except PeerProtocolError:
        return
    # Entries are encoded one after another, so a payload that is cut between two entries is a valid, shorter message.
    assert len(shorter.entries) < len(message.entries)
    assert shorter.entries == message.entries[: len(shorter.entries)]


@given(st.binary(max_size=200))
def test_random_payloads_decode_or_raise_peer_protocol_error(payload: bytes) -> None:
    for read in (
        lambda: codec.decode_message(payload, 1, 2),
        lambda: codec.decode_request(payload),
        lambda: codec.decode_response(codec.RESPONSE, payload),
        lambda: codec.decode_response(codec.ERROR, payload),
    ):
        try:
            read()
        except PeerProtocolError:
            # Only this error is acceptable. Any other exception fails the test.
            pass


def test_frame_reader_rejects_an_oversized_frame_from_its_header_alone() -> None:
    header = codec.HEADER.pack(2**32 - 1, codec.MESSAGE, 0)
    with pytest.raises(PeerProtocolError, match="4294967295 bytes exceeds"):
        FrameReader().feed(header)


def test_frame_reader_rejects_an_http_request_as_an_unknown_frame_kind() -> None:
    with pytest.raises(PeerProtocolError, match="unknown frame kind"):
        FrameReader().feed(b"GET / HTTP/1.1\r\n\r\n")


def test_snapshot_message_claiming_more_members_than_its_bytes_hold_is_rejected() -> None:
    payload = struct.pack("<QQBIIII", 1, 1, 0, 2**32 - 1, 0, 0, 0)
    with pytest.raises(PeerProtocolError, match="claims 4294967295 members"):
        codec._decode_snapshot(payload)


@given(NUMBER, st.integers(0, 255), st.binary(max_size=50))
def test_peer_requests_and_responses_round_trip_through_the_codec(number: int, kind: int, payload: bytes) -> None:
    [(frame_kind, question)] = FrameReader().feed(codec.encode_request(number, kind, payload))
    assert frame_kind == codec.REQUEST
    assert codec.decode_request(question) == (number, kind, payload)
    [(frame_kind, answer)] = FrameReader().feed(codec.encode_response(number, payload))
    assert codec.decode_response(frame_kind, answer) == (number, payload)


def test_peer_error_responses_round_trip_with_class_code_and_message() -> None:
    for error in (errors.LeaseNotFoundError(), errors.NoLeaderError(), KvError("kvserver: too bad", 13)):
        [(kind, payload)] = FrameReader().feed(codec.encode_response(5, error))
        number, result = codec.decode_response(kind, payload)
        assert number == 5
        assert type(result) is type(error)
        assert (result.code, result.message) == (error.code, error.message)
