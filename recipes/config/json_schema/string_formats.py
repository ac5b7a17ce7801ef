"""Checks one value against the type, bounds and ``format`` in its JSON schema, by asking pydantic. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Annotated, Any
from uuid import UUID

import pydantic
from pydantic_core import SchemaError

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


_TYPES: dict[str, tuple[Any, str]] = {
    "object": (pydantic.InstanceOf[dict[str, Any]], "a group of fields"),
    "array": (pydantic.InstanceOf[list[Any]], "a list"),
    "string": (pydantic.InstanceOf[str], "a string"),
    "number": (float, "a number"),
    "integer": (int, "an integer"),
    "boolean": (bool, "true or false"),
    "null": (None, "null"),
}

_BOUNDS = {
    "minimum": ("ge", "be at least {:g}"),
    "maximum": ("le", "be at most {:g}"),
    "exclusiveMinimum": ("gt", "be above {:g}"),
    "exclusiveMaximum": ("lt", "be below {:g}"),
    "multipleOf": ("multiple_of", "be a multiple of {:g}"),
    "minLength": ("min_length", "have at least {} characters"),
    "maxLength": ("max_length", "have at most {} characters"),
    "minItems": ("min_length", "have at least {} items"),
    "maxItems": ("max_length", "have at most {} items"),
    "pattern": ("pattern", "match {}"),
}
"""For each keyword, the argument of ``pydantic.Field`` that it stands for, and the error."""

_BOUNDED: dict[str, Any] = {"integer": float, "number": float, "string": str, "array": list}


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
    annotation, expected = _FORMATS[format]
    if rules.get("format") == "date-time" and _YEAR_OR_DAY.fullmatch(str(value)):
        return f"should be {expected}; a number means seconds since 1970"
    return None if _accepts(_adapter(annotation), value) else f"should be {expected}"


def has_type(value: Json, rules: Mapping[str, Json]) -> bool:
    """Return whether a value has the type that a schema names, or pydantic would convert it."""
    kind = str(rules.get("type"))
    return kind not in _TYPES or _accepts(_adapter(_TYPES[kind][0]), value)


def value_problem(value: Json, rules: Mapping[str, Json]) -> str | None:
    """Return the first error of a value itself, not of its children, or None."""
    kind = str(rules.get("type"))
    if kind == "string" and "format" in rules and isinstance(value, int | float):
        # A formatted string such as a time or a duration may also be given as a number of seconds.
        return None
    if rules.get("format") == "time" and isinstance(value, str) and re.match(r"\d:\d\d", value):
        return "should have two digits for the hour, as in 09:30"
    if not has_type(value, rules):
        fields = rules.get("properties")
        example = f", such as {next(iter(fields))!r}" if isinstance(fields, dict) and fields else ""
        return f"should be {_TYPES[kind][1]}{example}"
    if "const" in rules and str(value) != str(rules["const"]):
        return f"should be {rules['const']}"
    allowed = rules.get("enum")
    if isinstance(allowed, list) and str(value) not in map(str, allowed):
        return f"should be one of {', '.join(map(str, allowed))}"
    for keyword, bound in rules.items():
        if keyword in _BOUNDS and kind in _BOUNDED and isinstance(bound, str | int | float):
            argument, error = _BOUNDS[keyword]
            # A rule is skipped if it does not suit the type, or is a pattern that Python cannot compile.
            with suppress(SchemaError, TypeError, re.error):
                bounds = {argument: re.compile(str(bound)) if keyword == "pattern" else bound}
                if not _accepts(_adapter(_BOUNDED[kind], **bounds), value):
                    return f"should {error.format(bound)}"
    return None


def _accepts(adapter: pydantic.TypeAdapter[object], value: Json) -> bool:
    try:
        adapter.validate_python(value)
    except pydantic.ValidationError:
        return False
    return True


@lru_cache(maxsize=1024)
def _adapter(annotation: Any, **bounds: Any) -> pydantic.TypeAdapter[object]:
    return pydantic.TypeAdapter(Annotated[annotation, pydantic.Field(**bounds)])
