"""Members and the packets between them, with the invariants checked after every step."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from copy import copy

from kvserver.raft import RolledBackError
from tests.campaigns.raft_explorer.events import PROCESS, Event, Packet, Step
from tests.campaigns.raft_explorer.invariants import History, Invariant, ViolationError, check_step
from tests.campaigns.raft_explorer.member import Member, Settings


def between(member_ids: Collection[int], packets: Iterable[Packet]) -> list[Packet]:
    """Return the packets whose sender and recipient are both among some members."""
    return [packet for packet in packets if packet.to_id in member_ids and packet.from_id in member_ids]


class Cluster:
    """One run.

    Attributes:
        sent: The packets that can be delivered, as an ordered set. A delivery does not remove a packet.
        undelivered: The packets that a reliable network would still deliver.
        steps: The steps so far, including one that has violated an invariant.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.members = {member_id: Member(member_id, settings) for member_id in range(1, settings.size + 1)}
        self.views = {member_id: member.view() for member_id, member in self.members.items()}
        self.history = History(settings.initial)
        self.sent: dict[Packet, None] = {}
        self.undelivered: list[Packet] = []
        self.steps: list[Step] = []

    def leaders(self) -> list[int]:
        """Return the members that consider themselves leaders."""
        return [member_id for member_id, member in self.members.items() if member.node.is_leader]

    def step(self, member_id: int, *events: Event) -> None:
        """Let a member process events.

        Raises:
            ViolationError: An invariant does not hold afterwards.
        """
        step = Step(member_id, events)
        self.steps.append(step)
        member = self.members[member_id]
        output = member.run(events)
        self.sent.update(dict.fromkeys(output.packets))
        self.undelivered += output.packets
        self.views[member_id] = member.view()
        self.history = check_step(self.history, self.views, step, output.read_states)
        if events[0][0] == "crash":
            self._check_not_rolled_back(member)

    def settle(self, *member_ids: int) -> None:
        """Let some members finish their writes and exchange their packets in order, until they are idle."""
        while True:
            if writers := [member_id for member_id in member_ids if self.members[member_id].writing]:
                self.step(writers[0], ("persist",), *PROCESS)
            elif packets := between(member_ids, self.undelivered):
                self.undelivered.remove(packets[0])
                self.step(packets[0].to_id, ("receive", packets[0]), *PROCESS)
            else:
                return

    def _check_not_rolled_back(self, restarted: Member) -> None:
        # Check a copy, because the check also restricts the node's future votes, which could hide a bug.
        node = copy(restarted.node)
        for witness in self.members.values():
            if witness is not restarted:
                try:
                    node.check_acknowledged(witness.id, witness.node.acknowledged_by(restarted.id))
                except RolledBackError as error:
                    raise ViolationError(Invariant.NO_FALSE_ROLLBACK, error) from error
