"""Detects a value's format and displays it as a document, as protobuf fields or as a hex dump. No I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, TypeAlias

from tornado.escape import xhtml_escape

from recipes.config.documents.document import DocumentFormat, read_document
from recipes.ctl.console.formatting import readable
from recipes.ctl.console.jsontext import pretty_print
from recipes.ctl.inventory.summaries import as_text
from recipes.ctl.inventory.summaries import brief as brief

Kind: TypeAlias = Literal["nothing", "JSON", "YAML", "TOML", "text", "protobuf", "bytes"]

GUESS_BYTES_MAX = 200_000
"""Larger values are not parsed to detect their format."""

SHOWN_CHARS_MAX = 200_000
"""Values are truncated to this length on a page."""

HEX_BYTES_MAX = 4096
LINE_BYTES = 16

KUBERNETES = b"k8s\0"
"""The magic prefix of protobuf messages stored by Kubernetes."""

DEPTH_MAX = 12


@dataclass(frozen=True, slots=True)
class FormattedValue:
    """A value formatted for display.

    Attributes:
        kind: The detected format.
        text: The pretty-printed document, the protobuf fields or a hex dump.
        is_cut: Whether the text is truncated.
        can_edit: Whether the value can be edited as text in a form.
    """

    kind: Kind
    text: str
    is_cut: bool = False
    can_edit: bool = False

    @property
    def html(self) -> str:
        """The text as HTML, with syntax highlighting for JSON."""
        return _coloured(self.text) if self.kind == "JSON" else xhtml_escape(self.text)


def show(value: bytes, key: bytes = b"") -> FormattedValue:
    r"""Format a value for display.

    Args:
        value: The bytes.
        key: The key, whose file extension hints at the format.

    >>> show(b'{"a":1}').text, show(b"a = 1", b"x.toml").kind, show(b"\x08\x96\x01").text, show(b"\xff").kind
    ('{\n  "a": 1\n}', 'TOML', '1: 150', 'bytes')
    """
    if not value:
        return FormattedValue("nothing", "", can_edit=True)
    text = as_text(value)
    if text is None:
        fields = _fields_of(value)
        if fields:
            return _cut("protobuf", fields)
        return FormattedValue("bytes", hexadecimal(value[:HEX_BYTES_MAX]), len(value) > HEX_BYTES_MAX)
    # A value with mixed line endings is not editable as text, because a form cannot preserve a mix of LF and CRLF.
    windows = text.count("\r\n")
    can_edit = windows in (0, text.count("\n")) and windows == text.count("\r")
    kind = _kind_of(text, key) if len(value) <= GUESS_BYTES_MAX else "text"
    if kind == "JSON":
        text = pretty_print(text)
    return _cut(kind, text, can_edit=can_edit)


def full_text(value: bytes) -> str:
    """Format a value for a diff, without truncating it."""
    text = as_text(value)
    return _fields_of(value) or hexadecimal(value) if text is None else pretty_print(text)


def _cut(kind: Kind, text: str, *, can_edit: bool = False) -> FormattedValue:
    return FormattedValue(kind, readable(text[:SHOWN_CHARS_MAX], keep="\n\t"), len(text) > SHOWN_CHARS_MAX, can_edit)


def _kind_of(text: str, key: bytes) -> Kind:
    """Detect a text's format. YAML and TOML are costly to parse, so they need a matching file extension."""
    ending = key.rpartition(b".")[2].lower()
    if ending in (b"yaml", b"yml") and _is(text, "yaml"):
        return "YAML"
    if ending == b"toml" and _is(text, "toml"):
        return "TOML"
    return "JSON" if text.lstrip()[:1] in ("{", "[") and _is(text, "json") else "text"


def _is(text: str, format: DocumentFormat) -> bool:
    try:
        return isinstance(read_document(text, format), dict | list)
    except (ValueError, RecursionError):
        return False


_JSON_PART = re.compile(r'("(?:[^"\\]|\\.)*+"?)(\s*:)?|(-?\d[\d.eE+-]*|true|false|null)')
"""Matches JSON's strings, keys, numbers and literals. The closing quote is optional, as the text may be truncated."""


def _coloured(text: str) -> str:
    parts: list[str] = []
    place = 0
    for found in _JSON_PART.finditer(text):
        parts.append(xhtml_escape(text[place : found.start()]))
        word = xhtml_escape(found[1] or found[3])
        if found[2] is not None:
            parts.append(f"<b>{word}</b>{found[2]}")
        else:
            parts.append(f"<i>{word}</i>" if found[1] is None else word)
        place = found.end()
    parts.append(xhtml_escape(text[place:]))
    return "".join(parts)


# The functions below display binary values.


def hexadecimal(value: bytes) -> str:
    r"""Return a hex dump of a value.

    >>> hexadecimal(b"\x00ab")
    '0000  00 61 62                                         .ab'
    """
    lines = []
    for start in range(0, len(value), LINE_BYTES):
        part = value[start : start + LINE_BYTES]
        letters = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in part)
        lines.append(f"{start:04x}  {part.hex(' '):<47}  {letters}")
    return "\n".join(lines)


# The functions below display protobuf messages.


def _fields_of(value: bytes) -> str:
    """Format a protobuf message's fields, or return "" if the value is not one."""
    if value.startswith(KUBERNETES):
        value = value[len(KUBERNETES) :]
    try:
        return "\n".join(_lines(value, 0))
    except _NoMessageError:
        return ""


class _NoMessageError(Exception):
    """The bytes are not a protobuf message."""


def _lines(message: bytes, depth: int) -> Iterator[str]:
    """Yield the lines of a protobuf message. Callers discard them all if a later field turns out to be invalid."""
    indent = "  " * depth
    place = 0
    while place < len(message):
        tag, place = _varint(message, place)
        number, wire_type = tag >> 3, tag & 7
        if not 0 < number < 1 << 16:
            raise _NoMessageError
        if wire_type == 0:
            plain, place = _varint(message, place)
            yield f"{indent}{number}: {plain}"
        elif wire_type in (1, 5):
            end = place + (8 if wire_type == 1 else 4)
            if end > len(message):
                raise _NoMessageError
            yield f"{indent}{number}: 0x{message[place:end][::-1].hex()}"
            place = end
        elif wire_type == 2:
            size, place = _varint(message, place)
            inner = message[place : place + size]
            if len(inner) < size:
                raise _NoMessageError
            place += size
            yield from _inner(inner, number, depth)
        else:
            raise _NoMessageError


def _inner(inner: bytes, number: int, depth: int) -> Iterator[str]:
    indent = "  " * depth
    text = as_text(inner)
    if text is not None:
        yield f"{indent}{number}: {json.dumps(text, ensure_ascii=False)}"
        return
    if depth < DEPTH_MAX:
        try:
            lines = list(_lines(inner, depth + 1))
        except _NoMessageError:
            pass
        else:
            yield f"{indent}{number}:"
            yield from lines
            return
    yield f"{indent}{number}: {inner.hex(' ')}"


def _varint(message: bytes, place: int) -> tuple[int, int]:
    number = shift = 0
    while place < len(message) and shift < 70:
        byte = message[place]
        number |= (byte & 0x7F) << shift
        place += 1
        if byte < 0x80:
            return number, place
        shift += 7
    raise _NoMessageError
