"""Converts documents to and from the text of an edit form, without changing the unedited parts. No I/O.

A single line of JSON is indented for editing. Only whitespace between tokens changes. Unlike a round trip through a
parser, this preserves number formats, key order and duplicate keys.
"""

from __future__ import annotations

import json
import re
from itertools import pairwise

from recipes.config.documents.alignment import differences
from recipes.config.documents.document import DocumentFormat

_PART = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\],:]|[^\s{}\[\],:"]+')

_FIELD = re.compile(r'"[^"\\]*": ')
_LINE_ENDING = re.compile(r"\r\n|\r|\n")

INDENTS_MAX = 32
"""JSON that is nested deeper than this is not indented, because indenting multiplies its size by its depth."""

UNFOLDED_CHARS_MAX = 1_000_000
"""JSON stays on one line if indenting would make it longer than this, so that the form fits into a request."""

STYLES = {"wide": (", ", ": "), "tight": (",", ":")}
"""Common single-line styles, as item separator and key separator."""


def pretty_print(text: str) -> str:
    """Pretty-print single-line JSON. Any other text is returned unchanged, and so is JSON that is nested too deeply.

    >>> print(pretty_print('{"a":[1.50,{}],"b":[]}'))
    {
      "a": [
        1.50,
        {}
      ],
      "b": []
    }
    """
    if "\n" in text.strip() or not _is_json(text):
        return text
    parts = _PART.findall(text)
    out: list[str] = []
    depth = 0
    for part, following in zip(parts, [*parts[1:], ""], strict=True):
        if part in ("}", "]"):
            if out[-1] not in ("{", "["):
                depth -= 1
                out.append("\n" + "  " * depth)
            out.append(part)
        elif part in ("{", "["):
            out.append(part)
            if following not in ("}", "]"):
                depth += 1
                if depth > INDENTS_MAX:
                    return text
                out.append("\n" + "  " * depth)
        elif part == ",":
            out.append(",\n" + "  " * depth)
        else:
            out.append(": " if part == ":" else part)
    return "".join(out)


def style_of(text: str) -> str:
    """Return which of the single-line :data:`STYLES` a document uses, or "".

    >>> style_of('{"a": 1, "b": 2}'), style_of('{"a":1}'), style_of('{ "a": 1}'), style_of("{{ x }}")
    ('wide', 'tight', '', '')
    """
    if text[:1] not in ("{", "[") or not _is_json(text):
        return ""
    return next((style for style in STYLES if to_single_line(text, style) == text), "")


def to_single_line(text: str, style: str) -> str:
    """Format a document as a single line. Invalid JSON is returned unchanged.

    >>> to_single_line('{\\n  "a": [1.50, 2]\\n}', "tight")
    '{"a":[1.50,2]}'
    """
    if not _is_json(text):
        return text
    between = dict(zip(",:", STYLES[style], strict=True))
    return "".join(between.get(part, part) for part in _PART.findall(text))


def join_lines(text: str, style: str) -> str:
    """Join an indented array or object into one line, even if an edit has made it invalid JSON.

    >>> join_lines("[\\n  80,\\n  https\\n]", "wide")
    '[80, https]'
    """
    lines = [line.strip(" \t") for line in text.strip(" \t\n").split("\n")]
    if len(lines) == 1 or (lines[0], lines[-1]) not in (("[", "]"), ("{", "}")):
        return text
    # Keep the lines if a comma is missing between two items, because joining them would merge the items.
    if any(one[-1] not in ",[{" and following[0] not in "]}" for one, following in pairwise(filter(None, lines))):
        return text
    comma, colon = STYLES[style]
    lines = [line.replace('": ', f'"{colon}', 1) if _FIELD.match(line) else line for line in lines]
    return "".join(line[:-1] + comma if line.endswith(",") else line for line in lines)


def to_form(text: str, format: DocumentFormat) -> tuple[str, str]:
    r"""Return a document's text for an edit form, and the style that :func:`from_form` needs to convert it back.

    >>> to_form('{"a":1}', "json"), to_form("[80, 443]", "yaml"), to_form("a: b c\r\n", "yaml")
    (('{\n  "a": 1\n}', 'tight'), ('[80, 443]', 'text'), ('a: b c\r\n', 'windows'))
    """
    style = style_of(text) if format == "json" else ""
    if style and len(unfolded := pretty_print(text)) <= UNFOLDED_CHARS_MAX:
        return unfolded, style
    endings = set(_LINE_ENDING.findall(text))
    return text, "text" if endings <= {"\n"} else "windows" if endings == {"\r\n"} else "mixed"


def from_form(text: str, style: str) -> str:
    """Return the document to store for a form's text. Browsers submit all line endings as CRLF.

    The indentation that :func:`to_form` added is removed again. A single-line text is stored as it was typed.
    """
    text = _LINE_ENDING.sub("\r\n" if style == "windows" else "\n", text)
    return to_single_line(text, style) if style in STYLES and "\n" in text.strip() else text


def with_line_endings(text: str, original: str) -> str:
    r"""Return an edited text with the line endings of the original, which may mix LF and CRLF.

    >>> with_line_endings("a\nB\nc\n", "a\r\nb\nc\r\n")
    'a\r\nB\nc\r\n'
    """
    lines = _LINE_ENDING.split(text)
    endings = [*_LINE_ENDING.findall(original), "\n"]
    kept: list[str] = []
    place = 0
    for gone, come in differences(_LINE_ENDING.split(original), lines):
        kept += endings[place : gone.start + min(len(gone), len(come))] + ["\n"] * (len(come) - len(gone))
        place = gone.stop
    kept += endings[place:]
    return "".join(line + ending for line, ending in zip(lines, [*kept[:-1], ""], strict=True))


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True
