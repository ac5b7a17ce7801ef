"""Unions of key ranges, against a search through all places where something may change."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.auth.store import KeyRanges
from kvserver.proto.conventions import EVERY_KEY, prefix_end

KEYS = st.text("abc", min_size=1, max_size=3).map(str.encode)
RANGES = st.tuples(KEYS, st.one_of(st.just(b""), st.just(EVERY_KEY), KEYS)).filter(
    lambda span: span[1] in (b"", EVERY_KEY) or span[0] < span[1]
)


def holds(span: tuple[bytes, bytes], key: bytes) -> bool:
    start, end = span
    if not end:
        return key == start
    return start <= key and (end == EVERY_KEY or key < end)


@given(st.lists(RANGES, max_size=6), RANGES)
def test_granted_key_ranges_permit_a_range_only_if_they_include_all_of_its_keys(
    granted: list[tuple[bytes, bytes]], asked: tuple[bytes, bytes]
) -> None:
    # Only the keys at the boundaries of the ranges need checking, because coverage cannot change between them.
    places = {asked[0], b"d"}
    for start, end in granted:
        places |= {start, start + b"\0", end or start + b"\0"}
    keys = [key for key in places if key != EVERY_KEY and holds(asked, key)]
    expected = all(any(holds(span, key) for span in granted) for key in keys)
    union = KeyRanges(granted)
    assert union.covers(*asked) is expected
    for key in places - {EVERY_KEY}:
        assert union.holds(key) is union.covers(key) is any(holds(span, key) for span in granted)


@pytest.mark.parametrize(
    ("granted", "asked", "covered"),
    [
        ([], (b"a", b""), False),
        ([(b"a", b"")], (b"a", b""), True),
        ([(b"a", b"")], (b"a", b"b"), False),
        ([(b"a", b"")], (b"a", b"a\0"), True),
        ([(b"app/", prefix_end(b"app/"))], (b"app/", prefix_end(b"app/")), True),
        ([(b"app/", prefix_end(b"app/"))], (b"app", b""), False),
        ([(b"app/", prefix_end(b"app/"))], (b"app0", b""), False),
        ([(b"app/", prefix_end(b"app/"))], (b"app/", EVERY_KEY), False),
        ([(b"\0", EVERY_KEY)], (b"\0", EVERY_KEY), True),
        ([(b"m", EVERY_KEY)], (b"\0", EVERY_KEY), False),
        ([(b"a", b"c"), (b"c", b"e")], (b"a", b"e"), True),
        ([(b"a", b"c"), (b"d", b"e")], (b"a", b"e"), False),
        # If a requested range is inverted, etcd requires permission for all keys between its end and its start.
        ([(b"a", b"z")], (b"m", b"c"), True),
        ([(b"d", b"z")], (b"m", b"c"), False),
        ([(b"c", b"z")], (b"m", b"c"), False),
        ([(b"m", EVERY_KEY)], (b"x", b"c"), False),
        ([(b"m", EVERY_KEY)], (b"x", b"x"), True),
    ],
)
def test_permission_check_of_key_ranges_is_exact_at_range_boundaries(
    granted: list[tuple[bytes, bytes]], asked: tuple[bytes, bytes], covered: bool
) -> None:
    assert KeyRanges(granted).covers(*asked) is covered
