"""The steps that lead to a violation, and their reduction to a list that is short enough to read."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from tests.campaigns.raft_explorer.cluster import Cluster
from tests.campaigns.raft_explorer.events import Packet, Step
from tests.campaigns.raft_explorer.invariants import ViolationError
from tests.campaigns.raft_explorer.member import Settings


@dataclass(frozen=True, slots=True)
class Counterexample:
    """Steps that take a new cluster to a violation."""

    settings: Settings
    steps: list[Step]
    violation: ViolationError

    def __str__(self) -> str:
        return "\n  ".join(map(str, [self.violation, self.settings, *self.steps]))

    def shrink(self) -> Counterexample:
        """Remove ever smaller runs of steps, as long as the rest violates the same invariant."""
        best = self
        for size in (64, 16, 4, 2, 1, 1):
            end = len(best.steps)
            while end >= size:
                shorter = replay(self.settings, best.steps[: end - size] + best.steps[end:])
                if shorter and shorter.violation.invariant is self.violation.invariant:
                    best = shorter
                end = min(end - size, len(best.steps))
        return best


def replay(settings: Settings, steps: Iterable[Step]) -> Counterexample | None:
    """Take steps on a new cluster, skipping deliveries of packets that were not sent. Return the first violation."""
    cluster = Cluster(settings)
    try:
        for member_id, events in steps:
            packets = [argument for event in events for argument in event if isinstance(argument, Packet)]
            if all(packet in cluster.sent for packet in packets):
                cluster.step(member_id, *events)
    except ViolationError as violation:
        return Counterexample(settings, cluster.steps, violation)
    return None
