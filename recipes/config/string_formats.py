"""Checks one value against the type, bounds and ``format`` in its JSON schema, as leniently as pydantic. No I/O."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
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


def has_type(value: Json, rules: Mapping[str, Json]) -> bool:
    """Return whether a value has the type that a schema names, or pydantic would convert it."""
    kind = str(rules.get("type"))
    return kind not in _TYPES or _TYPES[kind][0](value)


def value_problems(value: Json, rules: Mapping[str, Json]) -> Iterator[str]:
    """Yield the errors of a value itself, not of its children. A type error comes first."""
    kind = rules.get("type")
    if kind == "string" and "format" in rules and isinstance(value, int | float):
        return  # a time or a duration may be a number of seconds
    if rules.get("format") == "time" and isinstance(value, str) and re.match(r"\d:\d\d", value):
        yield "should have two digits for the hour, as in 09:30"
    if not has_type(value, rules):
        fields = rules.get("properties")
        example = f", such as {next(iter(fields))!r}" if isinstance(fields, dict) and fields else ""
        yield f"should be {_TYPES[str(kind)][1]}{example}"
        return
    if _CONSTRAINTS.isdisjoint(rules):
        return
    if "const" in rules and str(value) != str(rules["const"]):
        yield f"should be {rules['const']}"
    allowed = rules.get("enum")
    if isinstance(allowed, list) and str(value) not in map(str, allowed):
        yield f"should be one of {', '.join(map(str, allowed))}"
    number = _number(value) if kind in ("integer", "number") else None
    if number is not None:
        for rule, holds, words in _BOUNDS:
            bound = rules.get(rule)
            if isinstance(bound, int | float) and math.isfinite(number) and not holds(number, bound):
                yield f"should be {words} {bound:g}"
    size = len(value) if isinstance(value, str | list | dict) else None
    if size is not None:
        for rule, holds, words in _SIZES:
            bound = rules.get(rule)
            if isinstance(bound, int) and kind == _SIZED[rule] and not holds(size, bound):
                yield f"should have {words} {bound} {_UNITS[_SIZED[rule]]}"
    pattern = rules.get("pattern")
    if isinstance(value, str) and isinstance(pattern, str) and kind == "string":
        try:
            found = re.search(pattern, value)
        except re.error:  # pydantic uses Rust regex syntax, which differs slightly
            return
        if found is None:
            yield f"should match {pattern}"


def _number(value: Json) -> float | None:
    """Coerce a value to a number as pydantic would. Return None if that fails."""
    try:
        return float(value) if isinstance(value, str | int | float) else None
    except ValueError:
        return None


def _is_integer(value: Json) -> bool:
    if isinstance(value, str) and ("e" in value.lower() or not value.isascii()):
        return False  # float() reads these, but pydantic does not; YAML reads 1e3 as a string
    number = _number(value)
    return number is not None and number.is_integer()


def _is_boolean(value: Json) -> bool:
    return value in (0, 1) or (isinstance(value, str) and value.lower() in _BOOLEAN_STRINGS)


_BOOLEAN_STRINGS = frozenset(("true", "false", "yes", "no", "on", "off", "t", "f", "y", "n", "1", "0"))

_TYPES: dict[str, tuple[Callable[[Json], bool], str]] = {
    "object": (lambda value: isinstance(value, dict), "a group of fields"),
    "array": (lambda value: isinstance(value, list), "a list"),
    "string": (lambda value: isinstance(value, str), "a string"),
    "number": (lambda value: _number(value) is not None, "a number"),
    "integer": (_is_integer, "an integer"),
    "boolean": (_is_boolean, "true or false"),
    "null": (lambda value: value is None, "null"),
}

_Bound = tuple[str, Callable[[float, float], bool], str]
_BOUNDS: tuple[_Bound, ...] = (
    ("minimum", lambda number, bound: number >= bound, "at least"),
    ("maximum", lambda number, bound: number <= bound, "at most"),
    ("exclusiveMinimum", lambda number, bound: number > bound, "above"),
    ("exclusiveMaximum", lambda number, bound: number < bound, "below"),
    (
        "multipleOf",
        lambda number, bound: not bound or abs(number / bound - round(number / bound)) < 1e-9,
        "a multiple of",
    ),
)
_SIZES: tuple[_Bound, ...] = (
    ("minLength", lambda size, bound: size >= bound, "at least"),
    ("maxLength", lambda size, bound: size <= bound, "at most"),
    ("minItems", lambda size, bound: size >= bound, "at least"),
    ("maxItems", lambda size, bound: size <= bound, "at most"),
)
_SIZED = {"minLength": "string", "maxLength": "string", "minItems": "array", "maxItems": "array"}
_UNITS = {"string": "characters", "array": "items"}
_CONSTRAINTS = frozenset(("const", "enum", "pattern", *(rule for rule, _, _ in (*_BOUNDS, *_SIZES))))
"""The rules that restrict a value beyond its type. Most fields have none."""
