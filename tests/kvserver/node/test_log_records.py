"""The node's log records: what is encoded comes back, what is not ours is refused."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver import limits
from kvserver.node.core import log_records
from kvserver.raft import Entry, HardState

pytestmark = pytest.mark.slow


@st.composite
def batches(draw: st.DrawFn) -> list[Entry]:
    index = draw(st.integers(1, 2**40))
    term = draw(st.integers(1, 2**30))
    batch = []
    for _ in range(draw(st.integers(1, 30))):
        term += draw(st.sampled_from([0, 0, 0, 1]))
        batch.append(Entry(term, index, draw(st.sampled_from([0, 0, 0, 1])), draw(st.binary(max_size=40))))
        index += 1
    return batch


def fields(entries: list[Entry]) -> list[tuple[int, int, int, bytes]]:
    return [(entry.term, entry.index, entry.type, entry.data) for entry in entries]


@given(batches())
def test_raft_entries_round_trip_through_log_records(batch: list[Entry]) -> None:
    decoded = [entry for payload in log_records.encode_entries(batch) for entry in log_records.decode_entries(payload)]
    assert fields(decoded) == fields(batch)


@given(batches(), st.data())
def test_decode_entries_rejects_a_truncated_record(batch: list[Entry], data: st.DataObject) -> None:
    payload = log_records.encode_entries(batch)[0]
    cut = data.draw(st.integers(0, len(payload) - 1))
    with pytest.raises(log_records.RecordError):
        log_records.decode_entries(payload[:cut])


@given(batches())
def test_index_range_read_from_a_wal_record_matches_its_first_and_last_raft_entry(batch: list[Entry]) -> None:
    for payload in log_records.encode_entries(batch):
        decoded = log_records.decode_entries(payload)
        assert log_records.entries_span(payload) == (decoded[0].index, decoded[-1].index)


def test_hard_state_and_snapshot_marker_wal_records_round_trip_and_reject_a_wrong_length() -> None:
    state = HardState(3, 2**63 + 5, 99)
    assert log_records.decode_hard_state(log_records.encode_hard_state(state)) == state
    assert log_records.decode_marker(log_records.encode_marker(12, 3)) == (12, 3)
    for decode in (log_records.decode_hard_state, log_records.decode_marker):
        with pytest.raises(log_records.RecordError, match="expected"):
            decode(b"short")


def test_encode_entries_splits_a_large_batch_into_several_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRIES_RECORD_BYTES_MAX", 1000)
    batch = [Entry(3, index, 0, bytes([index]) * (900 if index == 7 else 300)) for index in range(1, 14)]
    batch.append(Entry(3, 14, 0, bytes(2000)))
    payloads = log_records.encode_entries(batch)
    assert fields([entry for payload in payloads for entry in log_records.decode_entries(payload)]) == fields(batch)
    assert all(len(payload) < 1100 or len(log_records.decode_entries(payload)) == 1 for payload in payloads)


def test_user_name_in_a_proposal_round_trips_and_truncation_is_rejected() -> None:
    for user in ("ann", "\u00e9" * 40_000):
        data = log_records.encode_name(user, 1 << 40) + log_records.PUT + b"request"
        assert log_records.decode_name(data) == (user, 1 << 40, log_records.PUT + b"request")
        assert log_records.is_forwardable(data)
        for cut in (1, 5, 12, 14, len(data) - 8):
            with pytest.raises(log_records.RecordError):
                log_records.decode_name(data[:cut])
            assert not log_records.is_forwardable(data[:cut])
    assert log_records.decode_name(log_records.CLUSTER + log_records.PUT) == ("", 0, log_records.PUT)


def test_followers_may_not_forward_internal_or_unknown_log_entry_types_to_the_leader() -> None:
    for kind in (
        log_records.CLUSTER_VERSION,
        log_records.FORMAT_VERSION,
        log_records.TOKENS_ENDED,
        log_records.FORWARDED,
        log_records.NAMED,
        b"\x7f",
    ):
        assert not log_records.is_forwardable(kind + b"x")
        assert not log_records.is_forwardable(log_records.CLUSTER + kind + b"x")
    assert log_records.is_forwardable(log_records.LOGIN + b"x")
