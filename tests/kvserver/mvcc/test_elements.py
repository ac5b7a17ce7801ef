"""Elements of a backup become records when a store is read, and what is no history is refused."""

from __future__ import annotations

import pytest

from kvserver.mvcc import Store
from kvserver.mvcc.elements import REVISION
from kvserver.mvcc.records import first_version
from kvserver.mvcc.snapshot import SnapshotFormatError, encode_elements, encode_end, encode_header

Element = tuple[int, int, bytes]


def put(key: bytes, main: int, sub: int = 0) -> Element:
    return main, sub, first_version(key, b"v", 0, main)


def restored(*blocks: list[Element], separator: bytes = b"_") -> Store:
    """Read the store that some blocks of elements make."""
    chunks = [encode_header(9, -1, -1, has_elements=True)]
    for block in blocks:
        data = [(REVISION.pack(main, separator, sub), value) for main, sub, value in block]
        sizes = [[len(part) for part in column] for column in zip(*data, strict=True)]
        chunks.append(encode_elements(sizes[0], sizes[1], b"".join(map(b"".join, data))))
    return Store.restore([*chunks, encode_end(len(blocks))])


def test_backup_restore_joins_records_of_one_revision_that_span_blocks() -> None:
    changes = [put(b"a", 2), put(b"b", 3), put(b"c", 3, 1), put(b"d", 3, 2), put(b"e", 4)]
    whole = restored(changes)
    assert [len(entry) for _, entry in whole.log.items(3, 4)] == [3]
    for border in range(1, 5):
        assert list(restored(changes[:border], changes[border:]).log.items(0, 9)) == list(whole.log.items(0, 9))
    assert list(restored(*([change] for change in changes)).log.items(0, 9)) == list(whole.log.items(0, 9))


@pytest.mark.parametrize(
    "blocks",
    [
        [[put(b"a", 3), put(b"b", 2)]],
        [[put(b"a", 2), put(b"b", 2)]],
        [[put(b"a", 2, 1), put(b"b", 2, 0)]],
        [[put(b"a", 0)]],
        [[put(b"a", 2, -1)]],
        [[put(b"a", 3)], [put(b"b", 2)]],
        [[put(b"a", 3)], [put(b"b", 3)]],
        [[put(b"a", 3, 1)], [put(b"b", 3, 1)]],
    ],
)
def test_backup_restore_rejects_revisions_out_of_order(blocks: list[list[Element]]) -> None:
    with pytest.raises(SnapshotFormatError, match="revision"):
        restored(*blocks)


def test_backup_restore_rejects_a_malformed_revision() -> None:
    with pytest.raises(SnapshotFormatError, match="cannot decode the elements of a backup"):
        restored([put(b"a", 2)], separator=b"-")
