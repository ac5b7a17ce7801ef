"""What the application has recorded, and the checks of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

EFFECTS = ("receipt", "shipment")


class Fact(NamedTuple):
    """A row of the application's table.

    Attributes:
        kind: ``order``, one of :data:`EFFECTS`, ``ping``, ``lock``, ``term``, ``two holders``, or ``closed`` after a
            worker's last order.
        subject: A worker, or the right that had two holders.
        number: The number of the worker's order or ping, or the fencing token of its lock.
    """

    kind: str
    subject: str
    number: int = 0


def missing_effects(facts: Sequence[Fact]) -> set[Fact]:
    """Return the effects that committed orders do not have yet."""
    return {fact._replace(kind=kind) for fact in facts if fact.kind == "order" for kind in EFFECTS} - set(facts)


def violations(facts: Sequence[Fact]) -> list[str]:
    """Return a line for each broken guarantee. The workers must have finished all pending work."""
    found = [f"never applied: {fact}" for fact in sorted(missing_effects(facts))]
    effects = Counter(fact for fact in facts if fact.kind in EFFECTS)
    found += [f"applied twice: {fact}" for fact, count in effects.items() if count > 1]
    found += [f"two holders: {fact.subject}" for fact in facts if fact.kind == "two holders"]
    for worker in sorted({fact.subject for fact in effects}):
        receipts = [fact.number for fact in effects if (fact.kind, fact.subject) == ("receipt", worker)]
        if receipts != sorted(receipts):
            found.append(f"out of order: the receipts of {worker}")
    tokens = Counter(fact.number for fact in facts if fact.kind == "lock")
    return found + [f"token issued twice: {token}" for token, count in tokens.items() if count > 1]
