"""The rules, checked against what really happened in a run and not against what a machine believes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvserver.cluster.autopilot.policy import SHRINKING, SIZE, MemberDecision
from kvserver.cluster.bootstrap.formation import BootstrapProposal
from kvserver.node.core import log_records
from kvserver.node.core.membership import Member
from kvserver.proto.rpc_pb2 import Member as MemberMessage
from kvserver.raft import ConfChangeType, Entry

if TYPE_CHECKING:
    from tests.campaigns.sim.forming.box import Box
    from tests.campaigns.sim.forming.story import Story

NEVER = -1000
"""The tick of what has not happened."""


class RuleBrokenError(AssertionError):
    """A run did what must never happen."""


def demand(holds: object, otherwise: str) -> None:
    """End the run unless something holds."""
    if not holds:
        raise RuleBrokenError(otherwise)


@dataclass(slots=True)
class ClusterRecord:
    """What one cluster has committed."""

    proposal: BootstrapProposal
    log: list[Entry] = field(default_factory=list)
    voters: list[int] = field(default_factory=list)
    replaced_at: list[int] = field(default_factory=list)
    """When spares of another name took a voter's place."""


class Judge:
    """Is told of every step before it takes effect."""

    def __init__(self, story: Story) -> None:
        self._story = story
        self.records: dict[int, ClusterRecord] = {}
        self._promised: dict[tuple[int, int], set[str]] = {}
        """By machine and charter: the addresses that the machine had when it promised."""
        self._for_strangers: set[int] = set()
        self.rolled_back: set[int] = set()
        self.served: set[int] = set()
        """The members that have applied an entry of a leader."""

    def _holders(self, asker: Box) -> list[Box]:
        """Return the machines that had a cluster's data during all of somebody's round."""
        boxes = self._story.boxes
        return [box for box in boxes if box.volume.cluster_id and box.volume.started_at < asker.round_began_at]

    def promises(self, box: Box, proposal: BootstrapProposal | None) -> None:
        """Judge a promise, or the end of one."""
        if former := box.volume.promise:
            self._story.count("promise void", box.address)
            started = [other for other in self._holders(box) if other.volume.promise == former]
            demand(not started, "a promise to a cluster that has started was broken")
        if proposal:
            self._story.count("promise", box.address, proposal)
            self._promised[box.id, proposal.cluster_id] = set(box.addresses)

    def founds(self, box: Box, proposal: BootstrapProposal) -> None:
        """Judge the start of a founder."""
        story = self._story
        demand(box.id in [one.id for one in proposal.founders], "an empty disk took the place of a founder")
        if proposal.cluster_id in self.records:
            return
        story.count("founded anew, within the bounds" if self.records else "founded", box.address, proposal)
        demand(all(other.address not in box.addresses for other in self._holders(box)), "a second cluster")
        demand(story.now < box.token_ends_at, "founded with an old token")
        founders = [story.owners[one.id] for one in proposal.founders]
        demand({one.address for one in founders} == set(box.addresses), "the founders are not the listed machines")
        for machine, founder in zip(proposal.founders, founders, strict=True):
            addresses = self._promised.get((machine.id, proposal.cluster_id))
            demand(addresses, "started without all promises")
            demand(addresses == set(box.addresses), "the founders had different lists")
            demand(founder.id != machine.id or not founder.volume.was_member, "a former member founded")
            demand(len(founders) == 1 or founder.url in story.routes, "a founder cannot be reached at its URL")
        self.records[proposal.cluster_id] = ClusterRecord(proposal)

    def enters(self, box: Box) -> None:
        """Judge a machine that becomes a member."""
        twins = [other for other in self._story.boxes if other is not box and other.id == box.id]
        demand(not any(twin.volume.cluster_id for twin in twins), "a clone runs under the id of its original")
        if box.volume.promise and box.volume.promise.has_moved(box.volume.machine):
            self._story.count("moved founder starts", box.address)

    def renews_at_start(self, box: Box) -> None:
        """Judge a machine that takes a new id before it has asked the others."""
        demand(not box.volume.promise or self._story.owners[box.id] is not box, "a founder lost its id")

    def fences(self, box: Box, error: Exception) -> None:
        """Judge a member that finds itself rolled back."""
        self._story.count("fenced", box.address, error)
        demand(box.id in self.rolled_back, "an intact member was fenced")

    def decides(self, leader: Box, decision: MemberDecision) -> None:
        """Judge a change of members that a leader proposes."""
        story, raft = self._story, leader.raft
        assert raft
        story.count(decision.kind, leader.address, decision.words)
        unapplied = raft.log.slice(raft.applied_index + 1, raft.last_index() + 1)
        demand(not any(entry.type for entry in unapplied), "two changes at a time")
        (single,) = decision.change.changes
        voters, settings = set(raft.conf_state.voters), leader.membership.settings
        if single.type is ConfChangeType.ADD_LEARNER_NODE:
            name = MemberMessage.FromString(decision.change.context).name
            for member in leader.membership.members():
                is_gone = self._silence(leader, member.member_id) >= story.times.takeover_seconds
                demand(member.name != name or is_gone, "admitted under the name of a living member")
            return
        if single.type is ConfChangeType.ADD_NODE:
            demand(self._has_kept_up(leader, single.node_id), "promoted a spare that has not kept up")
            if len(voters) % 2:
                demand(len(voters) < int(settings[SIZE]), "more voters than wanted")
                demand(len(raft.conf_state.learners) > 1, "an even number of voters, and no spare to follow")
                story.count("grow")
        elif single.node_id not in voters:
            demand(self._silence(leader, single.node_id) >= story.times.takeover_seconds, "a living spare was removed")
            return
        elif SHRINKING in settings:
            demand(len(voters) > int(settings[SIZE]), "fewer voters than wanted")
        else:
            voter = leader.membership.get(single.node_id)
            assert voter
            self._replaces(leader, voter)
        after = voters ^ {single.node_id}
        if len(after) % 2 == 0:  # the step to an odd number never makes the quorum harder to reach
            demand(2 * sum(self._was_heard(leader, one) for one in after) > len(after), "the majority was given away")
            log, progress = self.records[leader.volume.cluster_id].log[: raft.applied_index], raft.status().progress
            ordered_at = max(entry.index for entry in log if entry.type or entry.data.startswith(log_records.SETTINGS))
            answered = sum(progress[one].match >= ordered_at for one in after)
            demand(2 * answered > len(after), "relied on members that have not answered since the last order")

    def _replaces(self, leader: Box, voter: Member) -> None:
        story, members = self._story, leader.membership.members()
        spares = [one.member_id for one in members if one.is_learner]
        demand(any(self._has_kept_up(leader, one) for one in spares), "a voter was removed without a replacement")
        demand((len(members) - len(spares)) % 2, "a second voter was removed before the first was replaced")
        assert leader.raft
        demand(
            story.loading.get(voter.member_id) != (leader.id, leader.raft.term), "replaced while it loads a snapshot"
        )
        at_its_address = any(one.is_learner and one.peer_urls == voter.peer_urls for one in members)
        if at_its_address or sum(one.name == voter.name for one in members) > 1:
            story.count("replace by namesake")
            self._for_strangers.discard(voter.member_id)
            needed = story.times.takeover_seconds
        else:
            story.count("replace by spare")
            self._for_strangers.add(voter.member_id)
            needed = story.times.replace_after_seconds
            demand(needed, "replaced although that is switched off")
            times = self.records[leader.volume.cluster_id].replaced_at
            lately = sum(story.now - at < story.times.window_seconds for at in times)
            is_deposed = leader.raft.term < self.records[leader.volume.cluster_id].log[-1].term
            demand(is_deposed or lately < (len(members) - len(spares) - 1) // 2, "too many replacements in an hour")
        demand(self._silence(leader, voter.member_id) >= needed, "replaced too early")

    def _silence(self, leader: Box, member_id: int) -> int:
        """Return for how many of the ticks in which it ran a leader has had no answer to a heartbeat."""
        return 0 if member_id == leader.id else self._story.ticks[leader] - leader.heard_at.get(member_id, NEVER)

    def _was_heard(self, leader: Box, member_id: int) -> bool:
        ticks = self._story.ticks[leader] - self._story.answered_at.get((leader.id, member_id), NEVER)
        return member_id == leader.id or ticks <= 1 + self._story.times.lapse_seconds / leader.clock_rate

    def _has_kept_up(self, leader: Box, member_id: int) -> bool:
        ticks = self._story.now - leader.acknowledged_at.get(member_id, self._story.now)
        return ticks >= self._story.times.healthy_seconds and self._was_heard(leader, member_id)

    def applies(self, box: Box, entry: Entry) -> None:
        """Judge an entry that a member has applied. The first to apply a write acknowledges it."""
        record = self.records[box.volume.cluster_id]
        if entry.index > len(record.proposal.founders):
            self.served.add(box.id)
        if entry.index <= len(record.log):
            demand(record.log[entry.index - 1] == entry, "an acknowledged entry was lost")
            return
        record.log.append(entry)
        if entry.type:
            voters = [one.member_id for one in box.membership.members() if not one.is_learner]
            if self._for_strangers & set(record.voters) - set(voters) and SHRINKING not in box.membership.settings:
                record.replaced_at.append(self._story.now)
            record.voters = voters
        elif entry.data.startswith(b"write"):
            self._story.count("write acknowledged")
