"""Rules about combinations of values: impossible ones, required ones, refused ones, and known faults.

When you fix a fault, delete its entry, and run ``python -m tests.recipes.pairwise.rows``.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from recipes import Service
from tests.recipes.pairwise.table import (
    ASYNC,
    AXES,
    DECLARATIONS,
    GROUPS,
    INBOXES,
    OPTIONS,
    PLAIN,
    SETTLING,
    TASKS,
    UNSET,
)

Pattern: TypeAlias = Mapping[str, frozenset[str]]
"""Matches the rows that have one of the given values on each of the given axes."""


def when(**values: str | tuple[str, ...]) -> Pattern:
    """Return a pattern. A misspelled value is an error, because it would silently match nothing."""
    pattern = {axis: frozenset([one] if isinstance(one, str) else one) for axis, one in values.items()}
    for axis, chosen in pattern.items():
        assert chosen <= set(AXES[axis]), f"{axis} has no value {set(chosen) - set(AXES[axis])}"
    return pattern


def other_than(axis: str, *values: str) -> tuple[str, ...]:
    """Return the other values of an axis."""
    return tuple(value for value in AXES[axis] if value not in values)


def used(axis: str) -> tuple[str, ...]:
    """Return the values with which a row uses an optional feature."""
    return other_than(axis, UNSET)


def matches(pattern: Pattern, row: Mapping[str, str]) -> bool:
    """Return whether a row matches a pattern."""
    return all(row[axis] in values for axis, values in pattern.items())


@dataclass(frozen=True)
class Refusal:
    """A combination that the service rejects.

    Attributes:
        pattern: The combination.
        message: A regular expression for the part of the error that names the cause or the remedy.
        at_call: Whether only a call of the handler can reveal it. Otherwise the declaration or the start raises.
    """

    pattern: Pattern
    message: str
    at_call: bool = False


@dataclass(frozen=True)
class Fault:
    """A known bug. Its rows are strict expected failures.

    Attributes:
        reason: What goes wrong.
        raises: The failure that it causes. Any other one fails the test.
        patterns: The combinations that have it.
    """

    reason: str
    raises: type[BaseException]
    patterns: tuple[Pattern, ...]


def _missing_parameters() -> Iterator[Pattern]:
    for option in OPTIONS:
        without = tuple(
            name
            for name, (decorator, _) in DECLARATIONS.items()
            if option not in inspect.signature(getattr(Service, decorator)).parameters
        )
        if without:
            yield when(declaration=without, **{option: used(option)})


IMPOSSIBLE: tuple[Pattern, ...] = (
    # The decorator has no such parameter.
    *_missing_parameters(),
    # Only messages have a key, and only cron jobs have no payload.
    when(declaration=(*TASKS, "cron"), key="same"),
    when(declaration=TASKS, payload="Message"),
    when(declaration="cron", payload=used("payload")),
    when(declaration=other_than("declaration", "cron"), payload=UNSET),
    # A handler needs its job or its delivery in order to settle it or to claim it.
    when(context=UNSET, ending=SETTLING),
    when(context=UNSET, inbox=INBOXES),
    when(declaration="cron", ending=SETTLING),
    when(declaration="cron", inbox=INBOXES),
    when(timeout=UNSET, ending="timeout"),
    when(inbox=UNSET, moment="claimed"),
    # A transaction that the handler passes to another thread or to the event loop does not end with the attempt.
    when(moment="claimed", function=PLAIN, inbox="async"),
    when(moment="claimed", function=(*ASYNC, "wrapped"), service="async", inbox=("blocking", "django")),
    # A broadcast stores nothing, so it promises nothing after a crash.
    when(declaration="broadcast", ending="crash"),
    # The worker may or may not hold the second job when it is killed, which would cost that job its only attempt.
    when(declaration="debounced_running", ending="crash", max_tries="1", concurrency="3"),
)
"""Combinations that cannot be written, or that have no single outcome."""

_WITH_RETRIES = ("task", "subscription", "batch")
_LATE_WRITE = {"ending": "timeout", "moment": "before", "key": "same", "inbox": UNSET, "locked": UNSET}

REQUIRED = (
    when(declaration=("subscription", "batch"), function="def", max_tries=UNSET, retry_on=UNSET, **_LATE_WRITE),
    when(declaration="subscription", ending="timeout", max_tries="None", retry_on="unlisted"),
    when(declaration=_WITH_RETRIES, ending=("raise", "timeout"), retry_on=used("retry_on"), max_tries="2"),
    when(declaration=_WITH_RETRIES, ending=("raise", "nack", "drain"), retry_on=UNSET, max_tries="1"),
    when(declaration=_WITH_RETRIES, ending="raise", retry_on=UNSET, max_tries=UNSET, moment="committed", inbox="async"),
    when(declaration=GROUPS, ending="raise", key="same", concurrency="3", slots=UNSET, locked=UNSET),
    when(function="wrapped", service=AXES["service"], around="plain"),
)
"""Some features show only if more than two values meet. Each combination of these patterns has a working row."""

REFUSALS = (
    Refusal(when(service="blocking", function=ASYNC), "is async: use a plain def"),
    Refusal(when(service="blocking", around="async"), "is async: use a plain def"),
    Refusal(when(service="blocking", on_dead_letter="async"), "is async: use a plain def"),
    Refusal(when(service="blocking", on_gap="async"), "is async: use a plain def"),
    Refusal(when(service="blocking", inbox="async"), "needs the event loop of an async service"),
    Refusal(when(around="async", function=(*PLAIN, "wrapped")), "make the hook a plain def"),
    Refusal(when(around="async", on_dead_letter="plain"), "make the hook a plain def"),
    Refusal(when(around="async", on_gap="plain"), "make the hook a plain def"),
    Refusal(when(function="wrapped", locked=used("locked")), "its coroutine would run unlocked", at_call=True),
    Refusal(when(declaration=TASKS, max_tries="None"), "max_tries"),
    Refusal(when(declaration="match", payload=other_than("payload", "model", UNSET)), "needs a model with a Literal"),
    Refusal(when(declaration="match_batch"), "match= and batch= cannot be combined"),
    Refusal(when(declaration="match_broadcast"), "remove match="),
    Refusal(when(declaration="batch_broadcast"), "remove batch="),
    Refusal(when(declaration=GROUPS, prefix="True"), "needs broadcast=True"),
    Refusal(when(declaration=GROUPS, on_gap=used("on_gap")), "needs broadcast=True"),
    Refusal(when(declaration="broadcast", context=used("context")), "a broadcast has no Delivery"),
    Refusal(when(declaration="broadcast", max_tries=("2", "None")), "remove max_tries="),
    *(
        Refusal(when(declaration="broadcast", **{option: used(option)}), f"remove {option}=")
        for option in ("retry_on", "concurrency", "on_dead_letter", "keep", "pool", "group")
    ),
)

FAULTS: tuple[Fault, ...] = ()


def refusal_of(row: Mapping[str, str]) -> Refusal | None:
    """Return the reason for which the service rejects a row, if it should."""
    return next((refusal for refusal in REFUSALS if matches(refusal.pattern, row)), None)


def fault_of(row: Mapping[str, str]) -> Fault | None:
    """Return the known bug that makes a row fail, if there is one."""
    return next((fault for fault in FAULTS if any(matches(pattern, row) for pattern in fault.patterns)), None)
