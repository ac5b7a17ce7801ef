"""Database files written here are read back as they were; damaged and foreign ones are refused with what is wrong."""

from __future__ import annotations

import gzip
import io
from collections.abc import Sequence
from contextlib import suppress

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvserver.auth.store import AuthState
from kvserver.bbolt import history, reader, writer
from kvserver.bbolt.buckets import DatabaseMetadata, read_metadata
from kvserver.bbolt.contents import Contents
from kvserver.bbolt.pages import PAGE_BYTES, DatabaseError
from kvserver.bbolt.reader import Database
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.proto.auth_pb2 import Permission, Role, User, UserAddOptions
from kvserver.proto.rpc_pb2 import NOSPACE, AlarmMember, Member
from tests.kvserver.bbolt.stores import Operation, file_of, operations, read_back, same, store_of

pytestmark = pytest.mark.slow

DELETED_WHOLE: Sequence[Operation] = [("put", b"a", b"x"), ("put", b"b", b"x"), ("delete", b"\0", b"\0")]


@pytest.fixture(params=["usual leaves", "tiny leaves"])
def leaf_size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Make leaves and branches so small that a few records need branches above branches."""
    if request.param == "tiny leaves":
        monkeypatch.setattr(history, "LEAF_BYTES", 1)
        monkeypatch.setattr(writer, "LEAF_BYTES", 1)
        monkeypatch.setattr(writer, "CHILDREN_MAX", 3)
        monkeypatch.setattr(reader, "BATCH_BYTES", 1)
    return str(request.param)


@settings(max_examples=60)
@example(DELETED_WHOLE)
@example([*DELETED_WHOLE, ("put", b"c", b""), ("put", b"c", b""), ("put", b"c", b""), ("compact", b"", b"unfinished")])
@given(operations)
def test_store_round_trips_through_a_database_file(steps: Sequence[Operation]) -> None:
    store = store_of(steps)
    assert same(store, read_back(file_of(store)))


def test_compacted_store_with_branch_pages_round_trips(leaf_size: str) -> None:
    store = Store()
    for number in range(1000):
        store.put(b"%d" % (number % 300), b"v" * (number % 300))
    run(store.compact(900))
    restored = read_back(file_of(store))
    assert same(store, restored)
    run(restored.compact(950))
    run(store.compact(950))
    assert same(store, restored)


def test_txn_that_spans_several_bbolt_pages_is_read_back_unchanged(leaf_size: str) -> None:
    store = store_of([("put", b"b", b"1"), *[("txn", b"%d" % number, b"x" * 9) for number in range(50)]])
    assert same(store, read_back(file_of(store)))


def test_database_writer_excludes_writes_made_after_it_started() -> None:
    store = store_of([("put", b"a", b"1"), ("put", b"b", b"2"), ("put", b"a", b"3")])
    before = store.hash_kv()
    bucket = history.KeyBucket(store)
    store.put(b"c", b"4")
    store.delete_range(b"a")
    run(store.compact(store.revision))
    maker = writer.DatabaseWriter([bucket])
    for _ in maker.measure():
        store.put(b"d", b"5")
    pages = b"".join(maker.pages())
    assert [key[7] for key, _ in Database(io.BytesIO(pages), "x").items(b"key")] == [2, 3, 4]
    assert before[2] == 4


@pytest.mark.parametrize("bump_by", [0, 1, 1_000_000_000])
def test_restore_with_a_revision_bump_compacts_at_the_new_revision_and_accepts_writes(bump_by: int) -> None:
    store = store_of([("put", b"a", b"1"), ("put", b"a", b"2"), ("put", b"b", b"3")])
    restored = read_back(file_of(store), bump_by)
    assert restored.revision == store.revision + bump_by
    assert restored.compact_revision == (restored.revision if bump_by else -1)
    removal = restored.resume_compaction()
    if removal is not None:
        run(removal)
    assert restored.range(b"\0", b"\0") == store.range(b"\0", b"\0")
    restored.put(b"c", b"4")
    again = read_back(file_of(restored))
    assert same(restored, again)
    twice = read_back(file_of(again), 7)
    assert len(twice.bumped_revisions) == (2 if bump_by else 1)
    removal = twice.resume_compaction()
    assert removal is not None
    run(removal)
    assert twice.bumped_revisions == (twice.revision,)


def test_bbolt_database_metadata_round_trips(leaf_size: str) -> None:
    state = DatabaseMetadata(
        index=12,
        term=3,
        compact_revision=9,
        removed_revision=7,
        leases=[(number, 60 + number) for number in range(1, 3000)],
        alarms=[AlarmMember(memberID=5, alarm=NOSPACE)],
        members=[
            Member(ID=1 << 63, name="one", peerURLs=["http://a:1", "http://b:1"], clientURLs=["http://a:2"]),
            Member(ID=5, peerURLs=["http://c:1"], isLearner=True),
        ],
        removed_members=[77, 78],
        users=AuthState(
            True,
            9,
            [
                User(name=b"root", password=b"$2b$", roles=["root"]),
                User(name=b"x", options=UserAddOptions(no_password=True)),
            ],
            [Role(name=b"reader", keyPermission=[Permission(permType=Permission.READ, key=b"a", range_end=b"b")])],
        ),
    )
    read = read_metadata(Database(io.BytesIO(file_of(Store(), state)), "x").items, "x")
    assert sorted(read.members, key=lambda member: member.ID) == sorted(state.members, key=lambda member: member.ID)
    for name in (
        "index",
        "term",
        "compact_revision",
        "removed_revision",
        "leases",
        "alarms",
        "removed_members",
        "users",
    ):
        assert getattr(read, name) == getattr(state, name), name


# -- files that cannot be used ----------------------------------------------------------------------------------------

WHOLE = file_of(store_of([("put", b"%d" % number, b"v" * 50) for number in range(700)]))


def check(data: bytes) -> None:
    """Read all there is, as a restore does."""
    contents = Contents(io.BytesIO(data), "test.db")
    contents.database.digest()
    for _ in contents.store_chunks(thorough=not contents.database.has_digest):
        pass


@settings(max_examples=80)
@given(st.integers(0, len(WHOLE) * 8 - 1))
def test_bbolt_reader_detects_a_flipped_bit(bit: int) -> None:
    data = bytearray(WHOLE)
    data[bit // 8] ^= 1 << bit % 8
    with pytest.raises(DatabaseError, match=r"test\.db: "):
        check(bytes(data))


@settings(max_examples=80)
@given(st.integers(0, len(WHOLE) // PAGE_BYTES - 1), st.integers(0, 40), st.integers(0, 255))
def test_bbolt_reader_raises_nothing_but_database_error_on_a_corrupt_file_without_a_checksum(
    page: int, place: int, value: int
) -> None:
    data = bytearray(WHOLE[:-32])
    data[page * PAGE_BYTES + place] = value
    with suppress(DatabaseError):
        check(bytes(data))


@settings(max_examples=30)
@given(st.integers(0, len(WHOLE) - 1).filter(lambda size: size != len(WHOLE) - 32))
def test_bbolt_reader_rejects_a_truncated_file(size: int) -> None:
    with pytest.raises(DatabaseError, match=r"test\.db: (truncated|corrupt|not an etcd database: )"):
        check(WHOLE[:size])


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "the file is empty"),
        (b"x" * 100_000, "neither of the first two pages has a valid header"),
        (gzip.compress(WHOLE), "the file is compressed with gzip: decompress it first"),
    ],
)
def test_bbolt_reader_rejects_a_file_that_is_not_an_etcd_database_and_says_why(data: bytes, reason: str) -> None:
    with pytest.raises(DatabaseError, match=f"not an etcd database: {reason}"):
        check(data)


def test_bbolt_reader_rejects_a_newer_storage_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.bbolt.buckets.STORAGE_VERSION", "3.8.0")
    newer = file_of(Store())
    with pytest.raises(DatabaseError, match=r"storage version 3\.8\.0; this release reads up to 3\.7"):
        check(newer)


def test_bbolt_reader_tolerates_one_damaged_meta_page() -> None:
    for page in (0, 1):
        data = bytearray(WHOLE[:-32])
        data[page * PAGE_BYTES + 20 : page * PAGE_BYTES + 60] = bytes(40)
        check(bytes(data))
