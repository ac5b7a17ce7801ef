"""Parses durations as Go does, for the flags and variables of the server, the library and ``kvctl``."""

from __future__ import annotations

import re
from collections.abc import Callable

_UNITS = {"ns": 1, "us": 1000, "µs": 1000, "μs": 1000, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}
_NANOSECONDS_MAX = (1 << 63) - 1


def parse_nanoseconds(text: str, quote: Callable[[str], str] = repr) -> int:
    """Parse a duration such as ``1.5h3m2us``, which may be negative.

    Args:
        quote: Formats the input for an error message.

    Raises:
        ValueError: The input is invalid. The message matches Go's.

    >>> parse_nanoseconds("1m1.5s")
    61500000000
    """
    invalid = f"time: invalid duration {quote(text)}"
    rest = text[1:] if text[:1] in ("+", "-") else text
    if rest == "0":
        return 0
    if not rest:
        raise ValueError(invalid)
    total = 0
    for number, unit in re.findall(r"(?=.)([0-9.]*)([^0-9.]*)", rest, re.DOTALL):
        if not number.strip(".") or number.count(".") > 1:
            raise ValueError(invalid)
        if not unit:
            raise ValueError(f"time: missing unit in duration {quote(text)}")
        if unit not in _UNITS:
            raise ValueError(f"time: unknown unit {quote(unit)} in duration {quote(text)}")
        whole, _, fraction = number.partition(".")
        total += int(whole or "0") * _UNITS[unit]
        if fraction:
            total += int(fraction) * _UNITS[unit] // 10 ** len(fraction)
    if total > _NANOSECONDS_MAX:
        raise ValueError(invalid)
    return -total if text[0] == "-" else total
