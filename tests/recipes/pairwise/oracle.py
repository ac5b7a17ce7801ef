"""The documented outcome of a row, and the checks that compare it with what happened.

The sources are ``docs/reference/jobs.md``, ``docs/reference/pubsub.md`` and ``docs/explanation/guarantees.md``. Each
check has an error of its own, so that an expected failure cannot hide another one.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from tests.recipes.pairwise.table import DEBOUNCED, GROUPS, SETTLING, PlannedError, Row


class UnexpectedLogError(AssertionError):
    """An error was logged that the row did not cause."""


class ClaimWithoutEffectError(AssertionError):
    """The inbox has a claim for an item that has not taken effect."""


class LostWorkError(AssertionError):
    """An item has neither taken effect, nor been given up as documented."""


class DeadLetterError(AssertionError):
    """The dead letters are not those that the options declare."""


class OrderError(AssertionError):
    """The effects of one key are out of order."""


class BatchSizeError(AssertionError):
    """Waiting messages were not delivered in batches."""


class Fate(Enum):
    """What becomes of item 1 after its first attempt."""

    DONE = "done"
    RETRIED = "retried"
    DEAD = "dead-lettered"
    DROPPED = "neither retried nor kept"


@dataclass(frozen=True)
class Outcome:
    """What happened, read after the service has stopped.

    Attributes:
        journal: The application's events.
        effects: The items that took effect in the database, in that order.
        claims: The number of claims in the inbox.
        dead: The items that are dead letters.
        errors: What was logged at the level ``ERROR``.
    """

    journal: Sequence[dict[str, Any]]
    effects: Sequence[int]
    claims: int
    dead: Sequence[int]
    errors: Sequence[logging.LogRecord]

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the journal's events with this name."""
        return [entry for entry in self.journal if entry["event"] == name]


def fate_of(row: Row) -> Fate:
    """Return the documented fate of item 1."""
    declaration = row["declaration"]
    ending = row["ending"]
    if ending in ("return", "ack"):
        return Fate.DONE
    if ending == "reject":
        return Fate.DEAD
    if ending == "release":
        return Fate.RETRIED
    if declaration == "cron":
        return Fate.RETRIED if row.has("retry") else Fate.DROPPED
    # A broadcast handler that a drain interrupted gets the message again when the service restarts.
    if declaration == "broadcast":
        return Fate.RETRIED if ending == "drain" else Fate.DROPPED
    if declaration in GROUPS and ending == "crash":  # A message whose process died is always redelivered.
        return Fate.RETRIED
    if ending == "timeout" and declaration == "batch":
        # A batch that times out is split and retried, which does not use up an attempt.
        return Fate.RETRIED
    is_unlisted = ending in ("raise", "timeout") and row["retry_on"] == "unlisted"
    return Fate.DEAD if is_unlisted or row["max_tries"] == "1" else Fate.RETRIED


def _may_be_superseded(row: Row) -> bool:
    """Return whether the second call of a debounced task may replace item 1, which is still in the queue."""
    return row["declaration"] in DEBOUNCED and (fate_of(row) is Fate.RETRIED or row["ending"] == "crash")


def _given_up(row: Row) -> list[int]:
    """Return the items that need not take effect."""
    if fate_of(row) in (Fate.DEAD, Fate.DROPPED):
        return row.first_items if row["ending"] == "drain" else [1]
    return [1] if _may_be_superseded(row) else []


def _frees_key_early(row: Row) -> bool:
    """Return whether the handler settles item 1 itself, after which the key's next item may start beside it."""
    return row["ending"] in SETTLING and not row.has_one_slot and not row.has_mutex


def check(row: Row, outcome: Outcome) -> None:
    """Raise an ``AssertionError`` unless the outcome is the documented one."""
    check_log(row, outcome.errors)
    _check_inbox(row, outcome)
    _check_dead_letters(row, outcome)
    _check_effects(row, outcome)
    _check_order(row, outcome)
    _check_attempts(row, outcome)
    _check_batches(row, outcome)
    _check_exclusion(row, outcome)
    _check_reports(row, outcome)


def check_log(row: Row, errors: Sequence[logging.LogRecord]) -> None:
    """The only exceptions in the log are those of the row's ending. This also holds while the row is running."""
    planned = {"raise": PlannedError, "timeout": TimeoutError}.get(row["ending"], ())
    for record in errors:
        if record.exc_info and not isinstance(record.exc_info[1], planned):
            raise UnexpectedLogError(logging.Formatter().format(record))


def _check_inbox(row: Row, outcome: Outcome) -> None:
    """With an inbox, each item takes effect at most once, and its claim commits together with its effect."""
    if not row.has("inbox"):
        return
    assert len(set(outcome.effects)) == len(outcome.effects), f"an item took effect twice: {outcome.effects}"
    if outcome.claims != len(outcome.effects):
        raise ClaimWithoutEffectError(f"{outcome.claims} claims for the effects {outcome.effects}")


def _check_dead_letters(row: Row, outcome: Outcome) -> None:
    expected = _given_up(row) if fate_of(row) is Fate.DEAD else []
    if _may_be_superseded(row) and not outcome.dead:
        return
    if sorted(outcome.dead) != expected:
        raise DeadLetterError(f"the dead letters are {outcome.dead} instead of {expected}")


def _check_effects(row: Row, outcome: Outcome) -> None:
    """Each item takes effect unless it was given up. One that was given up before its commit has no effect."""
    sent = {*row.first_items, *row.later_items}
    if lost := sent - set(outcome.effects) - set(_given_up(row)):
        raise LostWorkError(f"the items {sorted(lost)} are lost; the effects are {outcome.effects}")
    assert set(outcome.effects) <= sent, "a message from before the subscription was replayed"
    if fate_of(row) in (Fate.DEAD, Fate.DROPPED) and row["moment"] != "committed" and not row.leaves_thread:
        assert 1 not in outcome.effects, "the handler continued after its attempt had ended"


def _check_order(row: Row, outcome: Outcome) -> None:
    """Redelivery may repeat effects, but the last effects of a key's items are in the order of their sending."""
    if not row.has("key") and row["declaration"] not in ("broadcast", *DEBOUNCED):
        return
    overtaken = _given_up(row) if fate_of(row) in (Fate.DEAD, Fate.DROPPED) else []
    if row["ending"] == "ack" and row["moment"] != "committed" and _frees_key_early(row):
        overtaken = [1]
    newest_first = [item for item in dict.fromkeys(reversed(outcome.effects)) if item not in overtaken]
    if newest_first != sorted(newest_first, reverse=True):
        raise OrderError(f"the effects of one key are in the order {outcome.effects}")


def _check_attempts(row: Row, outcome: Outcome) -> None:
    """Item 1 gets a second attempt only if it is retried, and the other items get one each."""
    calls = [call["items"] for call in outcome.events("begin")]
    # A failed batch is split without using up an attempt, so count from the first call that has item 1 alone.
    if row["declaration"] == "batch" and row["ending"] == "raise":
        calls = calls[calls.index([1]) :]
    attempts = Counter(item for items in calls for item in items)
    allowed = {2} if fate_of(row) is Fate.RETRIED else {1}
    if _may_be_superseded(row):
        allowed.add(1)
    assert attempts[1] in allowed, f"item 1 is {fate_of(row).value}, but the calls were {calls}"
    if row["declaration"] != "batch" or fate_of(row) is Fate.DONE:
        assert all(count == 1 for item, count in attempts.items() if item != 1), f"the calls were {calls}"


def _check_batches(row: Row, outcome: Outcome) -> None:
    """The first batch is full, and the waiting messages are still batched after one crash."""
    if row["declaration"] != "batch":
        return
    first, *later = (call["items"] for call in outcome.events("begin"))
    assert first == row.first_items, f"the first batch was {first}"
    assert all(len(items) <= len(first) for items in later), f"a batch is too large: {later}"
    if row["ending"] == "crash" and all(len(items) == 1 for items in later):
        raise BatchSizeError(f"after the crash, the batches were {later}")


def _check_exclusion(row: Row, outcome: Outcome) -> None:
    """Calls do not overlap where they must not. Only a lock also excludes an abandoned thread."""
    if not row.is_serial:
        return
    is_first_exempt = row["ending"] == "crash" or _frees_key_early(row) or (row.leaves_thread and not row.has_mutex)
    exempt = outcome.events("begin")[0]["call"] if is_first_exempt else None
    steps = [entry["event"] for entry in outcome.journal if entry.get("call", exempt) != exempt]
    assert steps == ["begin", "end"] * (len(steps) // 2), f"calls overlap: {outcome.journal}"


def _check_reports(row: Row, outcome: Outcome) -> None:
    """The hooks and the callbacks are called, and a failure is logged. Any other error is about giving up an item."""
    assert all(call["is_in_hook"] == row.has("around") for call in outcome.events("begin")), "a hook was skipped"
    if row.has("on_dead_letter"):
        reported = {call["item"] for call in outcome.events("on_dead_letter")}
        assert reported == set(outcome.dead), f"on_dead_letter got {reported} for the dead letters {outcome.dead}"
    if row.has("on_gap"):
        gaps = len(outcome.events("on_gap"))
        assert gaps == (1 if fate_of(row) is Fate.DROPPED else 0), f"on_gap was called {gaps} times"
    if row["ending"] in ("raise", "timeout"):
        assert any(record.exc_info for record in outcome.errors), "the failure was not logged"
    other_errors = [record.getMessage() for record in outcome.errors if not record.exc_info]
    if len(other_errors) > len(_given_up(row)):
        raise UnexpectedLogError(other_errors)
