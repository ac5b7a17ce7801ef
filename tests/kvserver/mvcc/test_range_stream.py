"""Ranges in chunks: merged, they are the answer to the same request at once, whatever is written meanwhile."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.errors import CompactedError, FutureRevisionError
from kvserver.mvcc import Store
from kvserver.mvcc.range_stream import FIRST_KEYS, RangeCursor
from kvserver.mvcc.ranges import run
from kvserver.mvcc.requests import apply_range
from kvserver.proto.rpc_pb2 import RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader

KEYS = [b"k%02d" % n for n in range(40)]


def header(revision: int) -> bytes:
    return RangeResponse(header=ResponseHeader(member_id=7, revision=revision)).SerializeToString()


def chunks(store: Store, request: RangeRequest, *, chunk_bytes: int = 100, meanwhile: object = None) -> list[bytes]:
    cursor = RangeCursor(store, request, header, chunk_bytes)
    found = []
    while not cursor.done:
        found.append(run(cursor.chunk()))
        if callable(meanwhile):
            meanwhile()
    return found


def merged(parts: list[bytes]) -> RangeResponse:
    """Merge as a client does that knows nothing of the fields: the bytes of messages joined are their merger."""
    return RangeStreamResponse.FromString(b"".join(parts)).range_response


def filled(changes: list[tuple[int, int]]) -> Store:
    store = Store()
    for place, size in changes:
        if size:
            store.put(KEYS[place], b"v" * size)
        else:
            store.delete_range(KEYS[place], b"")
    return store


changes = st.lists(st.tuples(st.integers(0, len(KEYS) - 1), st.integers(0, 60)), max_size=120)


@given(
    changes=changes,
    later=changes,
    start=st.sampled_from([b"\0", b"k", KEYS[3]]),
    end=st.sampled_from([b"", b"\0", b"k2", KEYS[30]]),
    limit=st.integers(0, 50),
    back=st.integers(0, 30),
    keys_only=st.booleans(),
    count_only=st.booleans(),
    chunk_bytes=st.sampled_from([1, 100, 10_000]),
)
def test_merged_range_stream_chunks_equal_the_range_response(
    changes: list[tuple[int, int]],
    later: list[tuple[int, int]],
    start: bytes,
    end: bytes,
    limit: int,
    back: int,
    keys_only: bool,
    count_only: bool,
    chunk_bytes: int,
) -> None:
    store = filled(changes)
    revision = max(1, store.revision - back) if back else 0
    request = RangeRequest(
        key=start, range_end=end, limit=limit, revision=revision, keys_only=keys_only, count_only=count_only
    )
    expected = RangeResponse.FromString(apply_range(store, request, header))
    coming = iter(later)

    def write() -> None:
        for place, size in coming:
            store.put(KEYS[place], b"later" * (size + 1))
            return

    parts = chunks(store, request, chunk_bytes=chunk_bytes, meanwhile=write)
    assert merged(parts) == expected
    assert all(len(RangeStreamResponse.FromString(part).range_response.kvs) for part in parts[:-1])
    assert [bool(RangeStreamResponse.FromString(part).range_response.header.revision) for part in parts] == [
        *[False] * (len(parts) - 1),
        True,
    ]


def test_streamed_range_response_starts_with_a_small_chunk_then_uses_the_target_chunk_size() -> None:
    store = Store()
    for number in range(5000):
        store.put(b"%05d" % number, b"x" * 100)
    parts = chunks(store, RangeRequest(key=b"\0", range_end=b"\0"), chunk_bytes=50_000)
    sizes = [len(part) for part in parts]
    assert len(RangeStreamResponse.FromString(parts[0]).range_response.kvs) == FIRST_KEYS
    assert all(50_000 <= size < 50_300 for size in sizes[1:-1])
    assert len(parts) == 13


@pytest.mark.parametrize("chunk_bytes", [1, 60, 10_000])
@pytest.mark.parametrize("limit", [1, 2, FIRST_KEYS - 1, FIRST_KEYS, FIRST_KEYS + 1, 25, 39, 40, 41])
def test_limit_applies_across_chunks(limit: int, chunk_bytes: int) -> None:
    store = filled([(place, 20) for place in range(len(KEYS))])
    parts = chunks(store, RangeRequest(key=b"k", range_end=b"l", limit=limit), chunk_bytes=chunk_bytes)
    response = merged(parts)
    assert [item.key for item in response.kvs] == KEYS[:limit]
    assert (response.count, response.more) == (len(KEYS), limit < len(KEYS))
    assert all(merged([part]).kvs for part in parts)
    assert len(merged(parts[:1]).kvs) <= FIRST_KEYS


def test_range_cursor_rejects_compacted_and_future_revisions_on_creation() -> None:
    store = filled([(1, 5), (2, 5), (3, 5)])
    run(store.compact(3))
    with pytest.raises(CompactedError):
        RangeCursor(store, RangeRequest(key=b"k", revision=2), header, 100)
    with pytest.raises(FutureRevisionError):
        RangeCursor(store, RangeRequest(key=b"k", revision=store.revision + 1), header, 100)
    for revision, count in ((store.compact_revision, 2), (store.revision, 3)):
        assert merged(chunks(store, RangeRequest(key=b"k", range_end=b"l", revision=revision))).count == count


def test_slow_streamed_range_read_does_not_block_compaction_and_fails_with_a_compacted_error() -> None:
    store = filled([(place, 20) for place in range(40)])
    cursor = RangeCursor(store, RangeRequest(key=b"k", range_end=b"l"), header, 100)
    run(cursor.chunk())
    assert store.oldest_pin(store.revision + 1) == store.revision + 1
    store.put(b"k05", b"")
    run(store.compact(store.revision))
    with pytest.raises(CompactedError):
        run(cursor.chunk())
