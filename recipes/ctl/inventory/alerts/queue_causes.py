"""Puts the state of a queue into words, for the console and for ``kvctl``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from recipes._core.quantities import count, length, many
from recipes.ctl.inventory.backlogs.queue_state import BusySlots, QueueState
from recipes.ctl.inventory.roster import Absence

ERROR_CHARS_MAX = 100


class Cause(NamedTuple):
    """A reason for which a queue stands still.

    Attributes:
        name: One to three words.
        predicate: Completes "The queue ...".
        detail: The facts, in one line.
        advice: What to do, as sentences.
        is_alert: Whether somebody should act.
    """

    name: str
    predicate: str
    detail: str
    advice: str
    is_alert: bool = True

    @property
    def text(self) -> str:
        """The detail and the advice, as sentences."""
        if not self.detail:
            return self.advice
        return f"{self.detail[0].upper()}{self.detail[1:]}{'' if self.detail[-1] in '.?!…' else '.'} {self.advice}"


def causes(name: str, state: QueueState) -> Iterator[Cause]:
    """Yield the causes of a queue's state, the one to deal with first at the front."""
    if (pause := state.counts.pause) is not None:
        since = "" if pause.since is None else f"since {pause.since:%Y-%m-%dT%H:%M:%SZ}"
        detail = f"{since} by {pause.by}" if pause.by else since
        advice = f"{many(state.counts.queued, 'job is', 'jobs are')} queued until you resume it."
        yield Cause("paused", "is paused", detail, advice)
    if state.no_worker is not None:
        advice = f"{many(state.counts.queued, 'job is', 'jobs are')} queued. {absence_advice(state.no_worker)}"
        yield Cause("no worker", "has no worker", absence_detail(state.no_worker), advice)
    if state.is_failing:
        advice = "No job has succeeded since. Fix the cause, or pause the queue to save the remaining attempts."
        yield Cause("failing", "is failing", last_error(state), advice)
    if (busy := state.busy) is not None:
        advice = f"The oldest job has waited for {length(state.waiting_seconds)}."
        if busy.is_stalled:
            advice += " If a running job hangs, cancel it, and give its task a timeout=."
        yield Cause("all slots busy", "has all slots busy", _busy_detail(name, busy), advice, busy.is_stalled)


def retrying(state: QueueState) -> str:
    """Format the number of waiting retries, which may be a lower bound."""
    return count(state.retrying) + "+" * state.retries.is_partial


def last_error(state: QueueState) -> str:
    """Return the start of a queue's latest error."""
    error = " ".join(state.retries.error.split())
    return error[:ERROR_CHARS_MAX] + " …" * (len(error) > ERROR_CHARS_MAX)


def absence_detail(absence: Absence) -> str:
    """Say which worker is missing, if that is known."""
    if absence.is_removed:
        return f"service {absence.service} no longer declares it; renamed or removed?"
    return f"pool {absence.pool} of {absence.service} is not running" if absence.pool else ""


def absence_advice(absence: Absence) -> str:
    """Say how a task or a cron job gets a worker."""
    if absence.is_removed:
        return "If the function was renamed, declare it with name= set to the old name."
    if absence.pool:
        return "Start a worker that runs this pool."
    return "Start a worker; for a Service, with “kvctl serve MODULE:NAME”; for django.tasks, with “manage.py kvworker”."


def _busy_detail(name: str, busy: BusySlots) -> str:
    if busy.limit is None:
        remedy = "raise the consumers' concurrency"
    else:
        remedy = f"raise the {'service' if busy.is_process_limit else 'task'}'s concurrency (now {busy.limit})"
    if (job := busy.longest) is None:
        return remedy
    where = "" if job.queue == name else f" of {job.queue}"
    duration = "longest" if job.seconds is None else f"for {length(max(1, job.seconds))}"
    return f"job {job.id}{where} has run {duration} on {job.worker}; {remedy}"
