"""Parses and formats numbers, durations, strings and sizes as Go's standard library does.

etcdctl's output and error messages use the formats of ``strconv``, ``time`` and ``fmt``. Scripts parse them, so they
are reproduced here, and only here. All functions are pure.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress

from kvserver.system.go_duration import parse_nanoseconds

INT64_MIN, INT64_MAX = -(1 << 63), (1 << 63) - 1
UINT64_MAX = (1 << 64) - 1

_ESCAPES = {7: "\\a", 8: "\\b", 9: "\\t", 10: "\\n", 11: "\\v", 12: "\\f", 13: "\\r", 34: '\\"', 92: "\\\\"}

_ESCAPE = rb'\\(?:[abfnrtv\\"]|[0-3][0-7]{2}|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})'


def raw(text: str) -> bytes:
    """Return the original bytes of a command-line argument."""
    return text.encode("utf-8", "surrogateescape")


def quote(value: bytes | str) -> str:
    r"""Format a Go string literal (``%q``).

    >>> print(quote(b'a"\n\xff'), quote("ü\u200b"))
    "a\"\n\xff" "ü\u200b"
    """
    text = value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else value
    parts = []
    for character in text:
        code = ord(character)
        if code in _ESCAPES:
            parts.append(_ESCAPES[code])
        elif 0xDC80 <= code <= 0xDCFF:
            parts.append(f"\\x{code - 0xDC00:02x}")
        elif character.isprintable():
            parts.append(character)
        elif code < 0x80:
            parts.append(f"\\x{code:02x}")
        else:
            parts.append(f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}")
    return '"' + "".join(parts) + '"'


def unquote(literal: bytes) -> bytes:
    r"""Parse a Go string literal in double quotes or backquotes.

    Raises:
        ValueError: The literal is invalid.

    >>> unquote(rb'"a\x41\101\u00fc\n"').decode()
    'aAAü\n'
    """
    if re.fullmatch(rb"`[^`]*`", literal):
        return literal[1:-1].replace(b"\r", b"")
    if re.fullmatch(rb'"(?:[^"\\\n]|%b)*+"' % _ESCAPE, literal):
        # An escape that names a surrogate or a number beyond the Unicode range raises UnicodeError. Fall through to the
        # "invalid syntax" error in that case.
        with suppress(UnicodeError):
            return re.sub(_ESCAPE, _unescape, literal[1:-1])
    raise ValueError("invalid syntax")


def _unescape(escape: re.Match[bytes]) -> bytes:
    # The escapes \u and \U stand for a character. Any other escape stands for one byte.
    is_character = escape[0][1] in b"uU"
    return escape[0].decode("unicode_escape").encode("utf-8" if is_character else "latin-1")


def parse_int(text: str, base: int = 10, *, unsigned: bool = False) -> int:
    """Parse a 64-bit integer as ``strconv.ParseInt`` or ``ParseUint`` does. Base 0 accepts prefixes such as ``0x``.

    Raises:
        ValueError: The input is invalid. The message matches Go's.

    >>> parse_int("x")
    Traceback (most recent call last):
    ValueError: strconv.ParseInt: parsing "x": invalid syntax
    """
    function = "ParseUint" if unsigned else "ParseInt"
    failed = f"strconv.{function}: parsing {quote(text)}: "
    digits = text[1:] if text[:1] in ("+", "-") and not unsigned else text
    if not digits.isascii() or not digits.replace("_", "").isalnum() or (base and "_" in digits):
        raise ValueError(failed + "invalid syntax")
    literal, number_base = digits, base
    if base == 0 and len(digits) > 1 and digits[0] == "0" and digits[1].lower() not in "xbo":
        literal, number_base = digits[1:], 8
    elif base == 16 and digits[1:2].lower() == "x":
        raise ValueError(failed + "invalid syntax")
    try:
        value = int(literal, number_base)
    except ValueError:
        raise ValueError(failed + "invalid syntax") from None
    if text[:1] == "-" and not unsigned:
        value = -value
    low, high = (0, UINT64_MAX) if unsigned else (INT64_MIN, INT64_MAX)
    if not low <= value <= high:
        raise ValueError(failed + "value out of range")
    return value


def parse_bool(text: str) -> bool:
    """Parse a boolean as ``strconv.ParseBool`` does.

    Raises:
        ValueError: The input is invalid. The message matches Go's.
    """
    if text in ("1", "t", "T", "true", "TRUE", "True"):
        return True
    if text in ("0", "f", "F", "false", "FALSE", "False"):
        return False
    raise ValueError(f"strconv.ParseBool: parsing {quote(text)}: invalid syntax")


def parse_duration(text: str) -> int:
    """Parse a duration such as ``1.5h3m2us`` into nanoseconds.

    Raises:
        ValueError: The input is invalid. The message matches Go's.
    """
    return parse_nanoseconds(text, quote)


def format_duration(nanoseconds: int) -> str:
    """Format a duration as ``time.Duration.String`` does.

    >>> format_duration(9607083), format_duration(61_500_000_000), format_duration(5 * 10**9), format_duration(0)
    ('9.607083ms', '1m1.5s', '5s', '0s')
    """
    sign, value = ("-", -nanoseconds) if nanoseconds < 0 else ("", nanoseconds)
    if value == 0:
        return "0s"
    for unit, size in (("ns", 1), ("µs", 10**3), ("ms", 10**6)):
        if value < size * 1000:
            return sign + _fraction(value, size) + unit
    minutes, rest = divmod(value, 60 * 10**9)
    text = _fraction(rest, 10**9) + "s"
    if minutes:
        hours, minutes = divmod(minutes, 60)
        text = f"{minutes}m{text}"
        if hours:
            text = f"{hours}h{text}"
    return sign + text


def _fraction(value: int, size: int) -> str:
    whole, rest = divmod(value, size)
    if not rest:
        return str(whole)
    return f"{whole}.{str(rest).zfill(len(str(size)) - 1).rstrip('0')}"


def human_bytes(size: int) -> str:
    """Format a size with a decimal unit.

    >>> human_bytes(20480), human_bytes(9), human_bytes(1_500_000)
    ('20 kB', '9 B', '1.5 MB')
    """
    if size < 10:
        return f"{size} B"
    units = ("B", "kB", "MB", "GB", "TB", "PB", "EB")
    exponent = 0
    while size >= 1000 ** (exponent + 1) and exponent < len(units) - 1:
        exponent += 1
    value = int(size / 1000**exponent * 10 + 0.5) / 10
    return f"{value:.0f} {units[exponent]}" if value >= 10 else f"{value:.1f} {units[exponent]}"


def json_string(text: str) -> str:
    """Format a JSON string as ``encoding/json`` does, escaping HTML characters."""
    # Surrogates stand for bytes that are not valid UTF-8. Go writes the replacement character for those.
    literal = re.sub("[\ud800-\udfff]", r"\\ufffd", json.dumps(text, ensure_ascii=False))
    return re.sub("[<>&\u2028\u2029]", lambda found: f"\\u{ord(found[0]):04x}", literal)
