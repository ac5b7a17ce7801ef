"""Adding trace context and baggage to headers that may have the caller's own. No I/O, and no OpenTelemetry."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LIST_MEMBERS_MAX = {"baggage": 180, "tracestate": 32}
"""The W3C headers that are one list for all tools. A receiver may discard a longer list as a whole."""

LIST_BYTES_MAX = 8192
"""The same for the size of a list."""


def by_lowercase_name(headers: Mapping[str, Any]) -> dict[str, str]:
    """Return headers as propagators expect them. Repeated headers are joined, as in HTTP.

    >>> by_lowercase_name({"Baggage": "a=1", "baggage": b"b=2"})
    {'baggage': 'a=1,b=2'}
    """
    found: dict[str, str] = {}
    for name, value in headers.items():
        text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
        key = (name.decode("latin-1") if isinstance(name, bytes) else str(name)).lower()
        found[key] = f"{found[key]},{text}" if key in found else text
    return found


def additions(headers: Mapping[str, Any], carrier: Mapping[str, str], *, has_context: bool) -> dict[str, str]:
    """Return the headers to set, in the caller's spelling, so that ``carrier`` is added to ``headers``.

    Args:
        headers: The caller's headers. Their values and list members win.
        carrier: What the propagators injected.
        has_context: Whether ``headers`` have a valid trace context. An invalid ``traceparent`` is replaced.

    >>> additions({"Baggage": "a=1;p"}, {"baggage": "a=2,b=3", "traceparent": "new"}, has_context=False)
    {'Baggage': 'a=1;p,b=3', 'traceparent': 'new'}
    """
    own = by_lowercase_name(headers)
    spelling = {name.lower(): name for name in headers}
    added = {}
    for name, value in carrier.items():
        key = name.lower()
        replaces_invalid = key == "traceparent" and not has_context
        if key in own and key in LIST_MEMBERS_MAX:
            added[spelling.get(key, name)] = _extended(own[key], value, LIST_MEMBERS_MAX[key])
        elif key not in own or replaces_invalid:
            added[spelling.get(key, name)] = value
    return added


def _extended(own: str, other: str, members_max: int) -> str:
    """Append the members of ``other`` whose keys are new, as far as they fit."""
    members = [member for member in own.split(",") if member.strip()]
    keys = set(map(_key, members))
    for member in other.split(","):
        fits = len(members) < members_max and len(",".join([*members, member])) <= LIST_BYTES_MAX
        if fits and _key(member) not in keys:
            members.append(member)
    return ",".join(members)


def _key(member: str) -> str:
    return member.partition("=")[0].strip()
