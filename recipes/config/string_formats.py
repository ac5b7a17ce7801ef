"""Checks the values that pydantic parses, such as durations and URLs, by the ``format`` in their JSON schema."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Annotated, Any
from uuid import UUID

import pydantic

from recipes.client.types import Json

FORMAT_MARK = "x-format"
"""Names a format that pydantic's schema omits, or states less precisely."""

SCHEMES_MARK = "x-schemes"
"""Lists the schemes that a URL may have."""

_YEAR_OR_DAY = re.compile(r"(19|20|21)\d\d(\d{4})?")
"""Numbers such as 2030 and 20300131, which pydantic would read as seconds since 1970."""

_FORMATS: dict[str, tuple[Any, str]] = {
    "duration": (timedelta, 'an unquoted number of seconds, or a duration such as "PT1M30S" or "00:01:30"'),
    "date": (date, "a date such as 2030-01-31"),
    "time": (time, "a time such as 09:30"),
    "date-time": (datetime, "a date and time such as 2030-01-31T09:30:00Z"),
    "aware-date-time": (pydantic.AwareDatetime, "a date and time with a time zone, such as 2030-01-31T09:30:00Z"),
    "decimal": (Annotated[Decimal, pydantic.Field(allow_inf_nan=True)], "a number such as 1234.50"),
    "uuid": (UUID, "a UUID"),
    "uuid4": (pydantic.UUID4, "a UUID of version 4"),
    "uri": (pydantic.AnyUrl, "a URL with a scheme, such as https://example.com"),
    "ipv4": (IPv4Address, "an IPv4 address"),
    "ipv6": (IPv6Address, "an IPv6 address"),
    "ipvanyaddress": (pydantic.IPvAnyAddress, "an IP address"),
    "ipv4network": (IPv4Network, "a network without host bits, such as 10.0.0.0/8"),
    "ipv6network": (IPv6Network, "a network without host bits, such as fd00::/8"),
    "ipvanynetwork": (pydantic.IPvAnyNetwork, "a network without host bits, such as 10.0.0.0/8"),
}


def format_problem(value: str | float, rules: Mapping[str, Json]) -> str | None:
    """Return why pydantic would reject or misread a value, or None if it is valid or the format is unknown.

    >>> format_problem("2030-02-30", {"format": "date"}), format_problem("PT5S", {"format": "duration"})
    ('should be a date such as 2030-01-31', None)
    """
    schemes = rules.get(SCHEMES_MARK)
    if isinstance(schemes, list) and str(value).strip().partition(":")[0].lower() not in schemes:
        return f"should be a URL that starts with {' or '.join(f'{scheme}://' for scheme in schemes)}"
    format = str(rules.get(FORMAT_MARK, rules.get("format")))
    if format not in _FORMATS:
        return None
    problem = f"should be {_FORMATS[format][1]}"
    if rules.get("format") == "date-time" and _YEAR_OR_DAY.fullmatch(str(value)):
        return f"{problem}; a number means seconds since 1970"
    try:
        _adapter(format).validate_python(value)
    except pydantic.ValidationError:
        return problem
    return None


@cache
def _adapter(format: str) -> pydantic.TypeAdapter[object]:
    return pydantic.TypeAdapter(_FORMATS[format][0])
