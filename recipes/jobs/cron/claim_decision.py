"""Decides what a worker does about a scheduled time, from what it has read in the store. No I/O.

``Cron._take`` reads, asks :func:`decide`, and acts. It repeats these steps until the time is claimed or given up.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from recipes.jobs.cron.workers import Overlap


class Record(Enum):
    """What the job's history says about a scheduled time."""

    NONE = auto()
    MISSED = auto()
    """A process has recorded the run as missed, although this worker may still start it."""
    UNCONFIRMED = auto()
    """This process claimed the run, and then lost the response or was cancelled. No other process will retry it."""
    CLAIMED = auto()
    """The run was claimed or skipped."""


class Latest(Enum):
    """Where the job's latest claimed time lies, relative to the time in question."""

    EARLIER = auto()
    """The latest claimed time is earlier, or the job has never run."""
    SAME = auto()
    LATER = auto()
    PREMATURE = auto()
    """The latest claimed time is in the future, because a process with a wrong clock has claimed it."""


class Action(Enum):
    """What a worker does next about a scheduled time."""

    READ_AGAIN = auto()
    """Start over, which deletes a premature claim."""
    DELETE_MISSED_RECORD = auto()
    """Delete the record that marks the run as missed, so that the time can be claimed, and start over."""
    LEAVE = auto()
    """Do nothing, because this time or a later one is already claimed."""
    RESUME = auto()
    """Execute the run that this process has already claimed."""
    ABANDON = auto()
    """Give up this process's own claim, because the job has moved on."""
    WAIT = auto()
    """Wait until an earlier run has finished."""
    SKIP = auto()
    """Record the run as skipped."""
    CLAIM = auto()
    """Claim the time as soon as a slot is free."""


@dataclass(frozen=True, slots=True)
class Situation:
    """All that the decision depends on.

    Attributes:
        overlap: The worker's overlap policy, or None if its runs are not tracked.
        has_other_run: Whether the run of another time is active in any process.
        may_wait: Whether the policy allows waiting for that run, and there is time left to do so.
        has_waited_too_long: Whether the worker has waited for an earlier run until that time was up.
    """

    record: Record
    latest: Latest
    overlap: Overlap | None
    has_other_run: bool
    may_wait: bool
    has_waited_too_long: bool


def decide(situation: Situation) -> Action:
    """Return the next step."""
    record, latest = situation.record, situation.latest
    if latest is Latest.PREMATURE:
        return Action.READ_AGAIN
    if record is Record.MISSED and latest is Latest.EARLIER:
        return Action.DELETE_MISSED_RECORD
    if record is Record.UNCONFIRMED:
        if situation.overlap is None:
            return Action.RESUME
        if latest is not Latest.SAME:
            return Action.ABANDON
    elif record is not Record.NONE or latest is not Latest.EARLIER:
        return Action.LEAVE
    is_blocked = situation.has_other_run and situation.overlap in ("skip", "wait")
    if is_blocked and situation.may_wait:
        return Action.WAIT
    if is_blocked or situation.has_waited_too_long:
        return Action.SKIP
    return Action.CLAIM
