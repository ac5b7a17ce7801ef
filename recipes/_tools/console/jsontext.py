"""Lossless pretty-printing and minifying of JSON. No I/O.

Only whitespace between tokens changes. Unlike a round trip through a parser, this preserves number formats, key order
and duplicate keys.
"""

from __future__ import annotations

import json
import re

_PART = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\],:]|[^\s{}\[\],:"]+')

STYLES = {"wide": (", ", ": "), "tight": (",", ":")}
"""Common single-line styles, as item separator and key separator."""


def pretty_print(text: str) -> str:
    """Pretty-print a single-line document. Multi-line documents are returned unchanged.

    >>> print(pretty_print('{"a":[1.50,{}],"b":[]}'))
    {
      "a": [
        1.50,
        {}
      ],
      "b": []
    }
    """
    if "\n" in text.strip():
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


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True
