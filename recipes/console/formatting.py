"""Human-readable numbers, times and names. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from datetime import UTC, datetime

from kvserver.system.textfile import readable as readable
from recipes.inventory.timeline import Span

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


def handler_counts(kinds: Iterable[str]) -> str:
    """Format how many handlers of each kind there are, most frequent first.

    >>> handler_counts(["cron", "task", "task"])
    '2 tasks, 1 cron job'
    """
    counts = Counter("cron job" if kind == "cron" else kind for kind in kinds)
    return ", ".join(many(number, kind) for kind, number in counts.most_common())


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


def left(seconds: int, granted: int) -> str:
    """Format the remaining and the granted TTL.

    >>> left(8, 10), left(466, 600), left(30, 600), left(0, 10)
    ('8 of 10 s', '8 of 10 min', '30 s of 10 min', '0 of 10 s')
    """
    rest = length(seconds) if seconds else "0"
    whole = length(granted)
    number, _, unit = rest.partition(" ")
    return f"{number if whole.endswith(unit) else rest} of {whole}"


def moment(when: datetime | float) -> str:
    """Format a timestamp in UTC, in the form that the page's script converts to local time.

    >>> moment(0.0)
    '1970-01-01 00:00:00 UTC'
    """
    time = when if isinstance(when, datetime) else datetime.fromtimestamp(when, UTC)
    return time.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def when(span: Span | None, now: float) -> str:
    """Format how long ago something was written, as precisely as is known.

    Args:
        span: The bounds of the write time, in Unix time.
        now: The current Unix time.

    >>> when(Span(100.0, 102.0), 130.0), when(Span(None, 60.0), 190.0), when(Span(0.0, 3600.0), 7200.0), when(None, 0.0)
    ('30 s ago', 'more than 2 min ago', '60 min to 2 h ago', 'just now')
    """
    if span is None:
        return "just now"
    least = now - span.before
    most = None if span.after is None else now - span.after
    if most is None:
        return f"more than {length(least)} ago"
    if most < least * 1.5 + 5:
        return f"{length(most)} ago"
    return f"{length(least)} to {length(most)} ago"
