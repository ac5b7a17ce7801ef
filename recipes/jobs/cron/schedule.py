"""Cron expressions and fixed intervals, as pure functions of time.

An expression has five fields, ``minute hour day month weekday``, each a list of numbers, ranges and steps (``*/15``,
``8-18/2``, ``mon-fri``), or is one of ``@hourly``, ``@daily`` or ``@midnight``, ``@weekly``, ``@monthly``, ``@yearly``
or ``@annually``. If both day and weekday are restricted, either may match, as in cron.

Daylight saving time: a time in a skipped hour is shifted forward by the gap. A time in a repeated hour fires once,
unless the expression matches every hour, in which case it fires in both.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from datetime import UTC, date, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Protocol
from zoneinfo import ZoneInfo

from recipes._runtime.arguments import whole_seconds
from recipes.jobs.time_zones import named_zone, to_utc

DAYS_AHEAD_MAX = 40 * 366
"""Search limit for the next time: 29 February may be 8 years away, or 40 if it must also be a Sunday."""

INTERVAL_SECONDS_MAX = 366 * 86_400

PARSED_SCHEDULES_MAX = 256
"""How many parsed expressions a process caches. Thousands of schedules usually share a few."""

NEVER = datetime.fromtimestamp(0, UTC)
"""Before every scheduled time."""

AHEAD_MAX = timedelta(seconds=5)
"""Accepted clocks are within 2 s of the server, so up to 4 s apart."""

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_MONTHS = ("", "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")

_CYCLES = {
    "minute": (60, "hour", "minutes"),
    "hour": (24, "day", "hours"),
    "day": (31, "month", "days"),
    "month": (12, "year", "months"),
    "weekday": (7, "week", "days"),
}
"""For each field: the length of its cycle, the name of the cycle, and its unit."""


def time_text(moment: datetime) -> str:
    """Format a time for use in keys: in UTC, so that it sorts lexicographically."""
    return moment.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def manual_time_text(moment: datetime) -> str:
    """Format the time of a manual run. Unlike a scheduled time, it has microseconds."""
    return moment.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def is_manual(text: str) -> bool:
    """Return whether a run's time is that of a manual run.

    >>> is_manual("2026-01-01T03:00:00.000000Z"), is_manual("2026-01-01T03:00:00Z")
    (True, False)
    """
    try:
        return manual_time_text(datetime.fromisoformat(text)) == text
    except (ValueError, OverflowError):
        return False


def from_timestamp(seconds: float) -> datetime:
    """Return a Unix timestamp as a time in UTC."""
    return datetime.fromtimestamp(seconds, UTC)


def is_premature(reached: datetime, now: datetime) -> bool:
    """Return whether a time that some process has reached is still in the future, so that its clock was wrong.

    Cron jobs, stored schedules and Celery beat all discard such progress. It would silence them until that time.
    """
    return reached > now + AHEAD_MAX


def digest(text: str) -> str:
    """Return a short name for a schedule's description, for use in keys and records."""
    return hashlib.sha256(text.encode()).hexdigest()[:8]


class Schedule(Protocol):
    """An ordered sequence of times.

    Attributes:
        text: A description that is the same in every process with this schedule.
    """

    text: str

    def next(self, after: datetime) -> datetime:
        """Return the first time after ``after``. Both are timezone-aware."""
        ...

    def latest(self, after: datetime, until: datetime) -> datetime | None:
        """Return the last time in ``(after, until]``, or None if there is none."""
        ...


class Every:
    """A fixed interval, aligned to the Unix epoch so that all processes agree on the times.

    >>> Every(3600).next(datetime(2026, 1, 1, 12, 30, tzinfo=UTC)).isoformat()
    '2026-01-01T13:00:00+00:00'
    """

    def __init__(self, seconds: int | timedelta) -> None:
        self._seconds = whole_seconds("every", seconds, most=INTERVAL_SECONDS_MAX)
        self.text = f"every {self._seconds} s"

    def next(self, after: datetime) -> datetime:
        """Return the first time after ``after``."""
        passed = int(after.timestamp() // self._seconds)
        return datetime.fromtimestamp((passed + 1) * self._seconds, UTC)

    def latest(self, after: datetime, until: datetime) -> datetime | None:
        """Return the last time in ``(after, until]``, or None if there is none."""
        found = datetime.fromtimestamp(int(until.timestamp() // self._seconds) * self._seconds, UTC)
        return found if found > after else None


class CronExpression:
    """A schedule defined by a cron expression.

    Args:
        expression: Five fields, or an alias such as ``@daily``.
        zone: The time zone in which the expression is evaluated. See
            :func:`~recipes.jobs.time_zones.standard_zone`.

    Attributes:
        surprises: Warnings about misleading fields, each with a suggested fix.

    Raises:
        ValueError: the expression is invalid or never matches.

    >>> weekdays = CronExpression("30 9 * * mon-fri", UTC)
    >>> weekdays.next(datetime(2026, 1, 2, 12, tzinfo=UTC)).isoformat()     # a Friday
    '2026-01-05T09:30:00+00:00'
    >>> CronExpression("0 0 30 feb *", UTC)
    Traceback (most recent call last):
    ValueError: cron expression '0 0 30 feb *': never matches any date
    """

    def __init__(self, expression: str, zone: tzinfo = UTC) -> None:
        fields = _ALIASES.get(expression.strip(), expression).split()
        if len(fields) != 5:
            raise ValueError(
                f"cron expression {expression!r}: expected five fields, minute hour day month weekday, or one "
                f"of {', '.join(_ALIASES)}"
            )
        self._expression = expression
        self._zone = zone
        zone_name = zone.key if isinstance(zone, ZoneInfo) else datetime(2024, 1, 1, tzinfo=zone).tzname()
        self.text = f"{' '.join(fields).lower()} {zone_name}"
        self.surprises: list[str] = []
        self._minutes = self._field("minute", fields[0], 0, 59)
        self._hours = self._field("hour", fields[1], 0, 23)
        self._days = self._field("day", fields[2], 1, 31)
        self._months = self._field("month", fields[3], 1, 12, _MONTHS)
        self._weekdays = {day % 7 for day in self._field("weekday", fields[4], 0, 7, _WEEKDAYS)}
        self._either_day = not fields[2].startswith("*") and not fields[4].startswith("*")
        self._times = lru_cache(maxsize=8)(self._times_of)
        self.next(datetime(2024, 1, 1, tzinfo=UTC))

    def _field(self, name: str, text: str, least: int, most: int, words: tuple[str, ...] = ()) -> set[int]:
        found: set[int] = set()
        for part in text.lower().split(","):
            span, slash, step_text = part.partition("/")
            first_text, dash, last_text = span.partition("-")
            try:
                step = int(step_text) if slash else 1
                if span == "*":
                    first = least
                    last = most
                else:
                    first = words.index(first_text) if first_text in words else int(first_text)
                    last = (words.index(last_text) if last_text in words else int(last_text)) if dash else first
                    if slash and not dash:
                        last = most
                    elif name == "weekday" and last == 0 < first:
                        # Sunday is both 0 and 7. At the end of a range such as "sat-sun", it has to be 7.
                        last = 7
            except ValueError:
                # These values are out of range, so the check below rejects the field.
                first = -1
                last = -1
                step = -1
            if least <= last < first <= most:
                raise ValueError(
                    f"cron expression {self._expression!r}: {name} {part!r} runs backwards: "
                    f"write two ranges, {first}-{most},{least}-{last}"
                )
            if not least <= first <= last <= most or step < 1:
                raise ValueError(f"cron expression {self._expression!r}: {name} {part!r} is not within {least}-{most}")
            found.update(range(first, last + 1, step))
            length, span, unit = _CYCLES[name]
            if step > length:
                advice = f"pass timedelta({unit}={step}) as the schedule"
                if name == "month" or timedelta(**{unit: 1}).total_seconds() * step > INTERVAL_SECONDS_MAX:
                    advice = "check fire.time in the handler and skip the other runs"
                self.surprises.append(
                    f"cron expression {self._expression!r}: {part!r} means once every {span}, at {name} "
                    f"{first}, since steps restart each {span}; for every {step} {unit}, {advice}"
                )
        return found

    def next(self, after: datetime) -> datetime:
        """Return the first time after ``after``."""
        # Start one day early, because a change of the zone's UTC offset can move a scheduled time past midnight.
        day = after.astimezone(self._zone).date() - timedelta(days=1)
        for _ in range(DAYS_AHEAD_MAX):
            if self._has(day):
                times = self._times(day)
                place = bisect_right(times, after)
                if place < len(times):
                    return times[place]
            day += timedelta(days=1)
        raise ValueError(f"cron expression {self._expression!r}: never matches any date")

    def latest(self, after: datetime, until: datetime) -> datetime | None:
        """Return the last time in ``(after, until]``, or None if there is none."""
        first = after.astimezone(self._zone).date() - timedelta(days=1)
        day = until.astimezone(self._zone).date()
        while day >= first:
            if self._has(day):
                times = self._times(day)
                place = bisect_right(times, until)
                if place:
                    return times[place - 1] if times[place - 1] > after else None
            day -= timedelta(days=1)
        return None

    def _has(self, day: date) -> bool:
        if day.month not in self._months:
            return False
        by_date = day.day in self._days
        by_weekday = day.isoweekday() % 7 in self._weekdays
        return by_date or by_weekday if self._either_day else by_date and by_weekday

    def _times_of(self, day: date) -> list[datetime]:
        folds = (0, 1) if len(self._hours) == 24 else (0,)
        return sorted(
            {
                to_utc(datetime(day.year, day.month, day.day, hour, minute, tzinfo=self._zone, fold=fold))
                for hour in self._hours
                for minute in self._minutes
                for fold in folds
            }
        )


@lru_cache(maxsize=PARSED_SCHEDULES_MAX, typed=True)
def parse_schedule(schedule: str | int, zone: str) -> Schedule:
    """Return the times of a cron expression in a zone, or of an interval in seconds.

    Raises:
        ValueError: The schedule is invalid, or this machine does not know the zone.
    """
    info = named_zone(zone)
    return CronExpression(schedule, info) if isinstance(schedule, str) else Every(schedule)
