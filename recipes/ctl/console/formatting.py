"""Human-readable numbers, times and names. No I/O."""

from __future__ import annotations

import re
from datetime import UTC, datetime

from kvserver.system.textfile import readable as readable
from recipes._core.quantities import count as count
from recipes._core.quantities import length as length
from recipes._core.quantities import many as many
from recipes._core.quantities import size as size
from recipes.ctl.inventory.live.timeline import Span
from recipes.ctl.inventory.summaries import handler_counts as handler_counts

_UNCLEAR_SPACE = re.compile(r"(?<![^ /]) | (?![^ /])|[^\S ]|␣")
"""Matches whitespace that would be hard to see (anything but one plain space between words), and its symbol."""


def visible(name: str | bytes) -> str:
    r"""Like ``readable``, for a name. It also shows the spaces that a browser would drop, merge or make look alike.

    >>> visible("a b"), visible(" a  b "), visible("a /b"), visible("a\xa0b")
    ('a b', '␣a␣␣b␣', 'a␣/b', 'a\\u00a0b')
    """
    return _UNCLEAR_SPACE.sub(lambda found: "␣" if found[0] == " " else f"\\u{ord(found[0]):04x}", readable(name))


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
