"""The diffs that the library, kvctl and the console share."""

from __future__ import annotations

import difflib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recipes._runtime.alignment import SEARCHED_ITEMS_MAX, differences, unified_diff
from recipes.ctl.recovery.keydiff import key_lines


@given(st.lists(st.integers(0, 30), max_size=90), st.lists(st.integers(0, 30), max_size=90))
def test_differences_turn_the_old_sequence_into_the_new_one(old: list[int], new: list[int]) -> None:
    result = list(old)
    for gone, come in reversed(list(differences(old, new))):
        result[gone.start : gone.stop] = new[come.start : come.stop]
    assert result == new


@given(*[st.sets(st.integers(0, 40), max_size=8) | st.just(set(range(41)))] * 2)
def test_unified_diff_has_the_format_of_difflib(not_in_old: set[int], not_in_new: set[int]) -> None:
    old = [f"{number}\n" for number in range(41) if number not in not_in_old]
    new = [f"{number}\n" for number in range(41) if number not in not_in_new]
    assert list(unified_diff(old, new, "a", "b", end="\n")) == list(difflib.unified_diff(old, new, "a", "b"))


def test_difflib_gets_only_short_stretches_of_a_repetitive_text(monkeypatch: pytest.MonkeyPatch) -> None:
    class ShortMatcher(difflib.SequenceMatcher[str]):
        def set_seq2(self, b: list[str]) -> None:
            assert len(b) <= SEARCHED_ITEMS_MAX
            super().set_seq2(b)

    monkeypatch.setattr(difflib, "SequenceMatcher", ShortMatcher)
    old, new = ([line for number in range(2000) for line in (word, str(number % 101))] for word in ("on", "off"))
    assert [line for line in unified_diff(old, new, "a", "b") if line.startswith("-")] == ["--- a", *["-on"] * 2000]


def test_diff_of_a_key_shows_the_changed_line_of_a_long_value() -> None:
    before = b"\n".join(b"line %d" % number for number in range(5000))
    after = before.replace(b"line 4000", b"changed")
    assert list(key_lines(b"a", before, after)) == ["~ a", '    - "line 4000"', '    + "changed"']
