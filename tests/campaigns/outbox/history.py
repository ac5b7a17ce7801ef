"""What a campaign has observed, and the checks on it. No I/O.

The inbox would hide a row that the relay has stored twice, so the store is checked as well as the effects.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from tests.campaigns.outbox.schema import Event


@dataclass
class History:
    """The evidence of one campaign.

    Attributes:
        stored: The messages in the order of delivery to a plain subscriber, and each job when it was enqueued.
        diverted: The messages and jobs that have reached the second store.
        committed: The ids of the committed events. Read at the end, like ``effects``.
        effects: The events that the consumers have applied, in order.
        is_complete: Whether all work has finished, so that an event which is missing is lost.
        findings: The violations that the campaign itself has noticed.
        faults: How often each fault was injected.
        counts: How often each of the situations that the campaign is about has occurred.
    """

    stored: list[Event] = field(default_factory=list)
    committed: set[str] = field(default_factory=set)
    effects: list[Event] = field(default_factory=list)
    is_complete: bool = False
    diverted: list[Event] = field(default_factory=list)
    findings: list[str] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)

    def violations(self) -> list[str]:
        """Return the violations so far. Each starts with the name of its check and a colon."""
        found = list(self.findings)
        found += (f"in the second store: {event}" for event in self.diverted)
        found += (f"stored twice: {event}" for event in _repeated(self.stored))
        found += (f"order in the store: {text}" for text in _out_of_order(self.stored))
        found += (f"applied twice: {event}" for event in _repeated(self.effects))
        found += (f"order of the effects: {text}" for text in _out_of_order(self.effects))
        if self.is_complete:
            for verb, observed in (("stored", self.stored), ("applied", self.effects)):
                ids = {event.id for event in observed}
                found += (f"never {verb}: {event_id}" for event_id in self.committed - ids)
                found += (f"{verb} without a commit: {event_id}" for event_id in ids - self.committed)
        return found

    def __str__(self) -> str:
        totals = {"stored events": len(self.stored)}
        if self.is_complete:
            totals |= {"committed events": len(self.committed), "applied events": len(self.effects)}
        lines = [*totals.items(), *sorted(self.counts.items()), *sorted(self.faults.items())]
        return "\n".join(f"{count:9,}  {name}" for name, count in lines)


def _repeated(events: Sequence[Event]) -> Iterable[Event]:
    seen = set()
    for event in events:
        if event.id in seen:
            yield event
        seen.add(event.id)


def _out_of_order(events: Sequence[Event]) -> Iterable[str]:
    """Describe each event whose version does not follow that of its account's last one. Repetitions are left out."""
    versions: Counter[int] = Counter()
    for event in {event.id: event for event in events}.values():
        if event.account is not None:
            if event.version != versions[event.account] + 1:
                yield f"{event} follows version {versions[event.account]}"
            versions[event.account] = event.version
