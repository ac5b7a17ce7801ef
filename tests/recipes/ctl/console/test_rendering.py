"""The parts of the console that only compute."""

from __future__ import annotations

import json
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from recipes.ctl.console import values
from recipes.ctl.console.jsontext import STYLES, pretty_print, style_of, to_single_line
from recipes.ctl.console.rendering import FOLDER
from recipes.ctl.console.urls import Query, address

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

documents = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
)


@settings(max_examples=40)
@given(documents, st.sampled_from(sorted(STYLES)))
def test_single_line_json_round_trips_through_pretty_print(document: object, style: str) -> None:
    text = json.dumps(document, separators=STYLES[style])
    assert json.loads(pretty_print(text)) == document
    assert to_single_line(pretty_print(text), style) == text
    if isinstance(document, dict | list) and style_of(text):
        assert to_single_line(pretty_print(text), style_of(text)) == text


@given(st.binary(), st.binary())
def test_any_key_round_trips_through_a_console_url(key: bytes, other: bytes) -> None:
    found = Query(address("/keys", {"key": key, "other": other}).partition("?")[2])
    assert (found.raw("key"), found.raw("other")) == (key, other)


@given(st.binary())
def test_console_renders_any_value_as_printable_text(value: bytes) -> None:
    shown = values.show(value)
    assert shown.html.replace("\n", "").replace("\t", "").isprintable()
    if shown.can_edit:
        assert (
            value.decode().replace("\r\n", "\n").replace("\n", "\r\n" if b"\r\n" in value else "\n").encode() == value
        )


def test_console_shows_a_kubernetes_protobuf_value_as_fields() -> None:
    message = values.KUBERNETES + b"\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x02\x08\x01"
    shown = values.show(message)
    assert (shown.kind, shown.text) == ("protobuf", '1:\n  1: "v1"\n  2: "Pod"\n2:\n  1: 1')


def luminance(colour: str) -> float:
    """Return how bright a colour is, by the formula of WCAG 2."""
    parts = [int(colour[place : place + 2], 16) / 255 for place in (1, 3, 5)]
    red, green, blue = (part / 12.92 if part <= 0.03928 else ((part + 0.055) / 1.055) ** 2.4 for part in parts)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_console_text_contrast_meets_wcag_aa(scheme: str) -> None:
    """Level AA of WCAG 2 asks for 4.5 to 1."""
    light, _, dark = (FOLDER / "static" / "console.css").read_text().partition("@media (prefers-color-scheme: dark)")
    colours = dict(re.findall(r"--([\w-]+): (#[0-9a-f]{6})", light))
    if scheme == "dark":
        colours |= dict(re.findall(r"--([\w-]+): (#[0-9a-f]{6})", dark))
    pairs = [(text, ground) for text in ("ink", "soft", "accent") for ground in ("page", "side", "tint")]
    pairs += [(name, f"{name}-tint") for name in ("good", "warn", "bad")]
    pairs += [(name, "page") for name in ("good", "warn", "bad")]
    pairs += [
        ("ink", "warn-tint"),
        ("ink", "bad-tint"),
        ("accent", "warn-tint"),
        ("on-accent", "accent"),
        ("page", "bad"),
    ]
    for text, ground in pairs:
        darker, brighter = sorted((luminance(colours[text]), luminance(colours[ground])))
        assert (brighter + 0.05) / (darker + 0.05) >= 4.5, f"{text} on {ground}"
