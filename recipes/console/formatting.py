"""Numbers, times and names as people read them. Pure."""

from __future__ import annotations

from datetime import UTC, datetime

from kvserver.system.textfile import readable as readable
from recipes.inventory.timeline import Span

_SIZES = ("bytes", "kB", "MB", "GB", "TB")


def size(number: int | float) -> str:
    """Return a number of bytes in the unit that keeps it short.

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
    """Return a number with its thousands apart.

    >>> count(1234567)
    '1,234,567'
    """
    return f"{number:,}"


def many(number: int, one: str, several: str = "") -> str:
    """Return a number with its noun.

    >>> many(1, "key"), many(2000, "key"), many(0, "entry", "entries")
    ('1 key', '2,000 keys', '0 entries')
    """
    return f"{number:,} {one if number == 1 else several or one + 's'}"


def length(seconds: float) -> str:
    """Return a length of time, roughly.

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


def left(seconds: int, granted: int) -> str:
    """Return how much is left of a time that was granted.

    >>> left(8, 10), left(466, 600), left(30, 600), left(0, 10)
    ('8 of 10 s', '8 of 10 min', '30 s of 10 min', '0 of 10 s')
    """
    rest, whole = length(seconds) if seconds else "0", length(granted)
    number, _, unit = rest.partition(" ")
    return f"{number if whole.endswith(unit) else rest} of {whole}"


def moment(when: datetime | float) -> str:
    """Return a date and time in UTC, to the second, in the form that scripts translate to local time.

    >>> moment(0.0)
    '1970-01-01 00:00:00 UTC'
    """
    time = when if isinstance(when, datetime) else datetime.fromtimestamp(when, UTC)
    return time.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def when(span: Span | None, now: float) -> str:
    """Return when something was written, as far as it is known.

    Args:
        span: Between which moments, in seconds since 1970.
        now: The present moment.

    >>> when(Span(100.0, 102.0), 130.0), when(Span(None, 60.0), 190.0), when(Span(0.0, 3600.0), 7200.0), when(None, 0.0)
    ('30 s ago', 'more than 2 min ago', '60 min to 2 h ago', 'just now')
    """
    if span is None:
        return "just now"
    least, most = now - span.before, None if span.after is None else now - span.after
    if most is None:
        return f"more than {length(least)} ago"
    if most < least * 1.5 + 5:
        return f"{length(most)} ago"
    return f"{length(least)} to {length(most)} ago"
