"""Where the console cuts, highlights, joins and parses text."""

from __future__ import annotations

import pytest

from recipes.ctl.console.jsontext import from_form, join_lines
from recipes.ctl.console.search import parts_of
from recipes.ctl.console.urls import BASE64, Query, RequestError
from recipes.ctl.inventory.summaries import BRIEF_BYTES_MAX, BRIEF_CHARS_MAX, brief
from recipes.ctl.operations.undelete.lost_keys import is_in

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("last", ["b", "é", "€", "😀", "\U0001f33f"])
@pytest.mark.parametrize(("rest", "ellipsis"), [(b"", ""), (b"c", " …")])
def test_summary_keeps_the_whole_character_that_starts_within_the_limit(last, rest, ellipsis):
    kept = "a" * (BRIEF_CHARS_MAX - 1) + last
    assert brief(kept.encode() + rest) == kept + ellipsis


def test_summary_of_text_ignores_invalid_bytes_after_the_cut():
    kept = "a" * (BRIEF_CHARS_MAX - 1) + "😀"
    assert brief(kept.encode() + b"\x80") == f"{kept} …"


@pytest.mark.parametrize(("length", "ellipsis"), [(BRIEF_BYTES_MAX, ""), (BRIEF_BYTES_MAX + 1, " …")])
def test_summary_of_a_binary_value_is_cut_earlier(length, ellipsis):
    assert brief(b"\xff" * length) == " ".join(["ff"] * BRIEF_BYTES_MAX) + ellipsis


@pytest.mark.parametrize(
    ("text", "sought", "marked"),
    [
        ("Ada", "a", "[A]d[a]"),
        ("Ada", "ADA", "[Ada]"),
        ("aaa", "aa", "[aa]a"),
        ("Maß", "s", "Ma[ß]"),
        ("Ada", "", "Ada"),
        ("Ada", "bob", "Ada"),
    ],
)
def test_highlighting_marks_each_match_once_and_adds_no_empty_segment(text, sought, marked):
    parts = list(parts_of(text, sought))
    assert "".join(f"[{part}]" if is_match else part for part, is_match in parts) == marked
    assert all(part for part, _ in parts)


@pytest.mark.parametrize(
    ("typed", "joined"),
    [
        ("[\n  80,\n  443\n]", "[80, 443]"),
        ("[\n  [\n    80\n  ],\n  443\n]", "[[80], 443]"),
        ("[\n  [80]\n  [443]\n]", None),
        ("[\n  1\n  2\n]", None),
    ],
)
def test_lines_are_joined_unless_a_comma_is_missing(typed, joined):
    assert join_lines(typed, "wide") == (joined or typed)


def test_document_that_was_stored_in_several_lines_stays_so():
    assert from_form("[\r\n  80\r\n]", "text") == "[\n  80\n]"


def test_invalid_base64_is_refused_instead_of_naming_the_empty_key():
    with pytest.raises(RequestError, match="invalid Base64"):
        Query(f"key{BASE64}=A").raw("key")


def test_number_may_have_up_to_thirty_characters():
    assert Query(f"revision={7:030}").number("revision") == 7
    with pytest.raises(RequestError, match="expected an integer of at most"):
        Query(f"revision={7:031}").number("revision")


@pytest.mark.parametrize(
    ("span", "inside"),
    [((b"b", b""), [b"b"]), ((b"b", b"d"), [b"b", b"c"]), ((b"b", b"\0"), [b"b", b"c", b"d"])],
    ids=["one key", "half-open range", "no upper bound"],
)
def test_restore_covers_exactly_the_keys_of_a_range(span, inside):
    assert [key for key in (b"a", b"b", b"c", b"d") if is_in(key, span)] == inside
