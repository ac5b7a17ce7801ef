"""What the applications and the operator have recorded in one trial: its violations and its disturbances.

All processes share the machine's monotonic clock. The kinds of event are:

- ``lock``, ``publish``: a call that succeeded; ``error``: one that failed;
- ``held``, ``term``: a time in which the lock or the leadership was certainly held, with its fencing token;
- ``delivery``: a message reached a subscriber, with its offset;
- ``set settings``, ``set instances``: the operator's change with this number was acknowledged;
- ``settings``, ``instances``: a reader saw the change with this number.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple, Self

SETTINGS_KEY = "config/network"
WATCHED_SERVICE = "backend"

VIEWS = ("settings", "instances")


class Event(NamedTuple):
    process: str
    kind: str
    began: float
    ended: float
    number: int = 0
    text: str = ""

    def encode(self) -> str:
        return json.dumps(self)

    @classmethod
    def decode(cls, line: str) -> Self:
        return cls(*json.loads(line))


class History:
    """The events of a trial, in which the processes ``applications`` took part."""

    def __init__(self, events: Iterable[Event], applications: list[str]) -> None:
        self._events = sorted(events, key=lambda event: event.began)
        self._applications = applications

    def of(self, kind: str, process: str | None = None) -> list[Event]:
        return [event for event in self._events if event.kind == kind and process in (None, event.process)]

    def lagging(self, since: float, excused: str | None = None) -> list[str]:
        """Return what has not yet worked from start to end after a moment, except in the process ``excused``."""
        delivered = {event.text for event in self.of("delivery")}
        found = [f"delivery of {one.text}" for one in self._published(until=since) if one.text not in delivered]
        for process in self._applications:
            if process == excused:
                continue
            for kind in ("lock", "publish", "term"):
                if not any(event.began > since for event in self.of(kind, process)):
                    found.append(f"{kind} of {process}")
            for view in VIEWS:
                change = next((event for event in self.of(f"set {view}") if event.began > since), None)
                if change is None or self._seen_at(process, view, change) == math.inf:
                    found.append(f"{view} of {process}")
        return found

    def _published(self, until: float) -> list[Event]:
        return [event for event in self.of("publish") if event.ended <= until]

    def _seen_at(self, process: str, view: str, change: Event) -> float:
        return next((event.ended for event in self.of(view, process) if event.number >= change.number), math.inf)

    def violations(self) -> Iterator[str]:
        """Yield the broken guarantees. Lost messages and views that do not converge show in :meth:`lagging`."""
        for kind in ("held", "term"):
            for earlier, later in pairwise(self.of(kind)):
                if later.began < earlier.ended:
                    yield f"two holders overlap: {earlier} and {later}"
                if later.number <= earlier.number:
                    yield f"a fencing token does not increase: {earlier} and {later}"
        offsets: dict[str, int] = {}
        for delivery in self.of("delivery"):
            if offsets.setdefault(delivery.text, delivery.number) != delivery.number:
                yield f"a message is stored twice: {delivery}"
        for process in self._applications:
            for view in VIEWS:
                for earlier, later in pairwise(self.of(view, process)):
                    if later.number < earlier.number:
                        yield f"a view goes back: {earlier} and {later}"

    def disturbances(self, began: float, ended: float) -> dict[str, float]:
        """Return each recipe's longest wait that overlaps an interval, in seconds. Nothing may be lagging."""
        delivered_at = {event.text: event.ended for event in reversed(self.of("delivery"))}
        waits = {
            "discovery": self._view_waits("instances"),
            "settings": self._view_waits("settings"),
            "election": [(earlier.ended, later.began) for earlier, later in pairwise(self.of("term"))],
            "lock": [(event.began, event.ended) for event in self.of("lock")],
            "publish": [(event.began, event.ended) for event in self.of("publish")],
            "delivery": [(event.ended, delivered_at[event.text]) for event in self._published(until=ended)],
        }
        return {
            recipe: max([0.0] + [end - start for start, end in intervals if start <= ended and began <= end])
            for recipe, intervals in waits.items()
        }

    def _view_waits(self, view: str) -> list[tuple[float, float]]:
        changes = self.of(f"set {view}")
        return [(one.ended, self._seen_at(process, view, one)) for process in self._applications for one in changes]
