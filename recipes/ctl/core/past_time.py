"""Parses the times that ``topics seek`` and ``undelete --before`` take."""

from __future__ import annotations

import re

from recipes.ctl.core.gotext import parse_duration
from recipes.ctl.operations.undelete.revision_times import parse_moment

DAY_SECONDS = 86_400

_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_DAYS = re.compile(r"(\d{1,5}(?:\.\d+)?)d(\d.*)?")


def is_calendar_time(text: str) -> bool:
    """Return whether a text has the form of a date or a time of day."""
    return ":" in text or _DATE.fullmatch(text) is not None


def parse_past_time(text: str, now: float) -> float:
    """Return the Unix time of an age, a time or a date. A date stands for its start in the local time zone.

    Raises:
        ValueError: The text is invalid or ambiguous.

    >>> parse_past_time("1d", 100_000), parse_past_time("1d1h", 100_000), parse_past_time("10s", 100_000)
    (13600.0, 10000.0, 99990.0)
    """
    if is_calendar_time(text) or not text.endswith(("d", "h", "m", "s")):
        return parse_moment(f"{text} 00:00" if _DATE.fullmatch(text) else text, now)
    found = _DAYS.fullmatch(text)
    days, rest = found.groups("0") if found else ("0", text)
    return now - float(days) * DAY_SECONDS - parse_duration(rest) / 1e9
