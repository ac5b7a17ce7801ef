"""Finds time zones by name, and makes those of pytz and dateutil behave like those of ``zoneinfo``.

A pytz zone that is passed as ``tzinfo=`` has its city's local mean time, such as +00:53 for Berlin, in every season. A
dateutil zone has no name, and resolves a time in a skipped hour backwards. Neither library is imported.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo


def named_zone(name: str) -> tzinfo:
    """Return the time zone with an IANA name.

    Raises:
        ValueError: This machine does not know the zone.
    """
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (LookupError, ValueError, OSError):
        raise ValueError(
            f"zone={name!r}: unknown time zone; expected a name such as 'Europe/Berlin'. If the name is right, this "
            "machine lacks its data: pip install tzdata"
        ) from None


def standard_zone(zone: tzinfo) -> tzinfo:
    """Return the equivalent ``ZoneInfo`` or ``UTC``, or the zone itself if it has no IANA name.

    Raises:
        ValueError: It is a pytz zone that this machine's time zone database lacks.
    """
    if isinstance(zone, ZoneInfo):
        return zone
    if zone.utcoffset(None) == timedelta(0) and zone.tzname(None) == "UTC":
        return UTC
    pytz_name = getattr(zone, "zone", None)
    dateutil_file = str(getattr(zone, "_filename", ""))
    try:
        return ZoneInfo(pytz_name or dateutil_file.rpartition("zoneinfo/")[2])
    except (LookupError, ValueError, OSError):
        if pytz_name:
            raise ValueError(f"time zone {pytz_name!r} is unknown on this machine: pip install tzdata") from None
        return zone


def with_standard_zone(moment: datetime) -> datetime:
    """Return the same wall time in the standard zone. A time that pytz has localized already has the right offset."""
    is_localized = hasattr(moment.tzinfo, "localize") and moment.tzname() != "LMT"
    if moment.tzinfo is None or is_localized:
        return moment
    return moment.replace(tzinfo=standard_zone(moment.tzinfo))


def to_utc(local: datetime) -> datetime:
    """Convert a wall time. One in a skipped hour is shifted forward by the gap, whichever library has the zone."""
    moment = local.astimezone(UTC)
    # Compute how far the round trip through UTC moves the wall time back. The result is nonzero only for a time that a
    # clock change skips. The subtraction compares wall times, because both datetimes have the same zone.
    shifted_back = local - moment.astimezone(local.tzinfo)
    return moment + max(shifted_back, timedelta(0))
