"""Human-readable sizes, counts and durations. No I/O."""

from __future__ import annotations

_SIZES = ("bytes", "kB", "MB", "GB", "TB")


def size(number: int | float) -> str:
    """Format a size in bytes.

    >>> size(1), size(999), size(1_440), size(2_100_000_000)
    ('1 byte', '999 bytes', '1.4 kB', '2.1 GB')
    """
    value = float(number)
    unit = 0
    while value >= 999.5 and unit < len(_SIZES) - 1:
        value /= 1000
        unit += 1
    if unit == 0:
        return many(int(number), "byte")
    return f"{value:.0f} {_SIZES[unit]}" if value >= 99.5 else f"{value:.2g} {_SIZES[unit]}"


def count(number: int) -> str:
    """Format a number with thousands separators.

    >>> count(1234567)
    '1,234,567'
    """
    return f"{number:,}"


def many(number: int, one: str, several: str = "") -> str:
    """Format a count with a singular or plural noun.

    >>> many(1, "key"), many(2000, "key"), many(0, "entry", "entries")
    ('1 key', '2,000 keys', '0 entries')
    """
    return f"{number:,} {one if number == 1 else several or one + 's'}"


def length(seconds: float) -> str:
    """Format an approximate duration.

    >>> length(0.0004), length(0.0123), length(8.4), length(200), length(7300), length(400_000)
    ('0.4 ms', '12 ms', '8 s', '3 min', '2 h', '5 days')
    """
    if seconds < 0.00995:
        return f"{seconds * 1000:.1f} ms"
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 99.5:
        return f"{seconds:.0f} s"
    if seconds < 99.5 * 60:
        return f"{seconds / 60:.0f} min"
    if seconds < 47.5 * 3600:
        return f"{seconds / 3600:.0f} h"
    return f"{seconds / 86_400:.0f} days"
