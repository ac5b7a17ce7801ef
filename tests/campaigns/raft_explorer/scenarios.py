"""The scenarios of the exhaustive search. Each has three voters, and few enough actions to visit all of its states."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvserver.raft import MessageType
from tests.campaigns.raft_explorer.cluster import Cluster, between
from tests.campaigns.raft_explorer.events import PROCESS


@dataclass(frozen=True, slots=True)
class Scenario:
    """A starting point, and what can happen from there besides deliveries and writes.

    Attributes:
        prepare: Takes a new cluster to the starting point.
        actions: Pairs of a member and the name of an event. Each happens at most once, at any time.
        new_leader_reaches: The members that can receive the appends of a leader that is elected during the search.
            Each of them multiplies the number of states.
    """

    prepare: Callable[[Cluster], None]
    actions: list[tuple[int, str]]
    new_leader_reaches: tuple[int, ...] = ()


def stable_leader(cluster: Cluster) -> None:
    """Member 1 leads, all members have committed its first entry, and no packet is in flight."""
    cluster.step(1, ("campaign",), *PROCESS)
    cluster.settle(1, 2, 3)
    cluster.sent.clear()


def lost_entry(cluster: Cluster) -> None:
    """Member 1 sent entries 2 and 3, lost entry 3 in a crash, and leads again. Member 2 has received neither yet."""
    stable_leader(cluster)
    cluster.step(1, ("propose",), *PROCESS)
    (append,) = between((1, 3), cluster.sent)
    cluster.step(3, ("receive", append), *PROCESS)
    cluster.step(3, ("persist",), *PROCESS)
    cluster.step(1, ("propose",), *PROCESS)
    cluster.step(1, ("crash", 1), *PROCESS)
    cluster.undelivered.clear()
    cluster.step(1, ("campaign",), *PROCESS)
    cluster.settle(1, 3)
    cluster.sent = {packet: None for packet in between((1, 2), cluster.sent) if packet.type is MessageType.APPEND}


SCENARIOS = {
    "reads": Scenario(stable_leader, [(1, "propose"), (1, "read"), (2, "read")]),
    "crashes": Scenario(stable_leader, [(1, "propose"), (1, "read"), (1, "crash"), (2, "crash")]),
    "election-and-read": Scenario(stable_leader, [(1, "propose"), (3, "campaign"), (1, "read")]),
    "election-and-crashes": Scenario(stable_leader, [(1, "propose"), (3, "campaign"), (1, "crash"), (2, "crash")]),
    "takeover": Scenario(stable_leader, [(1, "propose"), (3, "campaign")], new_leader_reaches=(1,)),
    "lost-entry": Scenario(lost_entry, [(1, "read")]),
}
