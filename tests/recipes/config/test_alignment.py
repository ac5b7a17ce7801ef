"""The diffs that the library, kvctl and the console share."""

from __future__ import annotations

import difflib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recipes.config.documents.alignment import SEARCHED_ITEMS_MAX, differences, unified_diff
from recipes.ctl.recovery.keydiff import key_lines

pytestmark = pytest.mark.slow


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


def test_diff_shows_only_the_changed_lines_of_a_document_that_repeats_its_sections() -> None:
    flags = [f"  feature_{number}: true" for number in range(60)]
    old = ["production:", *flags, "staging:", *flags]
    new = ["production:", "  new: true", *flags[:-1], "staging:", *flags]
    assert list(differences(old, new)) == [(range(1, 1), range(1, 2)), (range(60, 61), range(61, 61))]


@given(st.sets(st.integers(0, 1999), max_size=10), st.sets(st.integers(0, 1999), max_size=10))
def test_few_edits_of_a_long_list_without_unique_items_give_a_short_diff(
    not_in_old: set[int], not_in_new: set[int]
) -> None:
    old, new = ([place**2 % 23 for place in range(2000) if place not in gaps] for gaps in (not_in_old, not_in_new))
    assert sum(len(gone) + len(come) for gone, come in differences(old, new)) <= len(not_in_old ^ not_in_new)


def test_comparisons_grow_linearly_when_long_sequences_differ_everywhere() -> None:
    comparisons = 0

    class Item(int):
        __hash__ = int.__hash__

        def __eq__(self, other: object) -> bool:
            nonlocal comparisons
            comparisons += 1
            return super().__eq__(other)

    old, new = ([Item(place**power % 101) for place in range(2000)] for power in (2, 3))
    assert list(differences(old, new))
    assert comparisons < 50 * (len(old) + len(new))


def test_every_unique_heading_is_matched_between_sections_that_are_too_different_to_search() -> None:
    headings = ["first", "second", "third", "fourth"]
    old_section = [place**2 % 101 for place in range(500)]
    new_section = [place**3 % 101 for place in range(600)]
    old = [item for heading in headings for item in (heading, *old_section)]
    new = [*new_section, *(item for heading in headings for item in (heading, *new_section))]
    removed = {old[index] for gone, _ in differences(old, new) for index in gone}
    assert removed.isdisjoint(headings)
