"""Checks the strings that pydantic parses, such as durations and URLs, by the ``format`` in their JSON schema."""

from __future__ import annotations

from datetime import date, datetime, time, timedelta
from functools import cache
from ipaddress import IPv4Address, IPv6Address
from uuid import UUID

import pydantic

_FORMATS: dict[str, tuple[type[object], str]] = {
    "duration": (timedelta, 'an unquoted number of seconds, or a duration such as "PT1M30S" or "00:01:30"'),
    "date": (date, "a date such as 2030-01-31"),
    "time": (time, "a time such as 09:30"),
    "date-time": (datetime, "a date and time such as 2030-01-31T09:30:00Z"),
    "uuid": (UUID, "a UUID"),
    "uri": (pydantic.AnyUrl, "a URL with a scheme, such as https://example.com"),
    "ipv4": (IPv4Address, "an IPv4 address"),
    "ipv6": (IPv6Address, "an IPv6 address"),
}


def format_problem(text: str, format: str) -> str | None:
    """Return why pydantic would reject a string, or None if it is valid or the format is unknown.

    >>> format_problem("2030-02-30", "date"), format_problem("PT5S", "duration")
    ('should be a date such as 2030-01-31', None)
    """
    if format not in _FORMATS:
        return None
    try:
        _adapter(format).validate_python(text)
    except pydantic.ValidationError:
        return f"should be {_FORMATS[format][1]}"
    return None


@cache
def _adapter(format: str) -> pydantic.TypeAdapter[object]:
    return pydantic.TypeAdapter(_FORMATS[format][0])
