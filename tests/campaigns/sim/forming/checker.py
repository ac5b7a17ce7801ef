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
    from tests.campaigns.sim.forming.host import Host
    from tests.campaigns.sim.forming.simulation import Simulation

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


class Checker:
    """Is told of every step before it takes effect."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.records: dict[int, ClusterRecord] = {}
        self._promised: dict[tuple[int, int], set[str]] = {}
        """By machine and charter: the addresses that the machine had when it promised."""
        self._for_strangers: set[int] = set()
        self.rolled_back: set[int] = set()
        self.served: set[int] = set()
        """The members that have applied an entry of a leader."""

    def _holders(self, asker: Host) -> list[Host]:
        """Return the machines that had a cluster's data during all of somebody's round."""
        hosts = self._simulation.hosts
        return [host for host in hosts if host.volume.cluster_id and host.volume.started_at < asker.round_began_at]

    def promises(self, host: Host, proposal: BootstrapProposal | None) -> None:
        """Check a promise, or the end of one."""
        if former := host.volume.promise:
            self._simulation.count("promise void", host.address)
            started = [other for other in self._holders(host) if other.volume.promise == former]
            demand(not started, "a promise to a cluster that has started was broken")
        if proposal:
            self._simulation.count("promise", host.address, proposal)
            self._promised[host.id, proposal.cluster_id] = set(host.addresses)

    def founds(self, host: Host, proposal: BootstrapProposal) -> None:
        """Check the start of a founder."""
        simulation = self._simulation
        demand(host.id in [one.id for one in proposal.founders], "an empty disk took the place of a founder")
        if proposal.cluster_id in self.records:
            return
        simulation.count("founded anew, within the bounds" if self.records else "founded", host.address, proposal)
        demand(all(other.address not in host.addresses for other in self._holders(host)), "a second cluster")
        demand(simulation.now < host.token_ends_at, "founded with an old token")
        founders = [simulation.owners[one.id] for one in proposal.founders]
        demand({one.address for one in founders} == set(host.addresses), "the founders are not the listed machines")
        for machine, founder in zip(proposal.founders, founders, strict=True):
            addresses = self._promised.get((machine.id, proposal.cluster_id))
            demand(addresses, "started without all promises")
            demand(addresses == set(host.addresses), "the founders had different lists")
            demand(founder.id != machine.id or not founder.volume.was_member, "a former member founded")
            demand(len(founders) == 1 or founder.url in simulation.routes, "a founder cannot be reached at its URL")
        self.records[proposal.cluster_id] = ClusterRecord(proposal)

    def enters(self, host: Host) -> None:
        """Check a machine that becomes a member."""
        twins = [other for other in self._simulation.hosts if other is not host and other.id == host.id]
        demand(not any(twin.volume.cluster_id for twin in twins), "a clone runs under the id of its original")
        if host.volume.promise and host.volume.promise.has_moved(host.volume.machine):
            self._simulation.count("moved founder starts", host.address)

    def renews_at_start(self, host: Host) -> None:
        """Check a machine that takes a new id before it has asked the others."""
        demand(not host.volume.promise or self._simulation.owners[host.id] is not host, "a founder lost its id")

    def fences(self, host: Host, error: Exception) -> None:
        """Check a member that finds itself rolled back."""
        self._simulation.count("fenced", host.address, error)
        demand(host.id in self.rolled_back, "an intact member was fenced")

    def decides(self, leader: Host, decision: MemberDecision) -> None:
        """Check a change of members that a leader proposes."""
        simulation, raft = self._simulation, leader.raft
        assert raft
        simulation.count(decision.kind, leader.address, decision.words)
        unapplied = raft.log.slice(raft.applied_index + 1, raft.last_index() + 1)
        demand(not any(entry.type for entry in unapplied), "two changes at a time")
        (single,) = decision.change.changes
        voters, settings = set(raft.conf_state.voters), leader.membership.settings
        if single.type is ConfChangeType.ADD_LEARNER_NODE:
            name = MemberMessage.FromString(decision.change.context).name
            for member in leader.membership.members():
                is_gone = self._silence(leader, member.member_id) >= simulation.times.takeover_seconds
                demand(member.name != name or is_gone, "admitted under the name of a living member")
            return
        if single.type is ConfChangeType.ADD_NODE:
            demand(self._has_kept_up(leader, single.node_id), "promoted a spare that has not kept up")
            if len(voters) % 2:
                demand(len(voters) < int(settings[SIZE]), "more voters than wanted")
                demand(len(raft.conf_state.learners) > 1, "an even number of voters, and no spare to follow")
                simulation.count("grow")
        elif single.node_id not in voters:
            demand(
                self._silence(leader, single.node_id) >= simulation.times.takeover_seconds, "a living spare was removed"
            )
            return
        elif SHRINKING in settings:
            demand(len(voters) > int(settings[SIZE]), "fewer voters than wanted")
        else:
            voter = leader.membership.get(single.node_id)
            assert voter
            self._replaces(leader, voter)
        after = voters ^ {single.node_id}
        # Check only changes to an even number of voters. A change to an odd number never makes a quorum harder to
        # reach.
        if len(after) % 2 == 0:
            demand(2 * sum(self._was_heard(leader, one) for one in after) > len(after), "the majority was given away")
            log, progress = self.records[leader.volume.cluster_id].log[: raft.applied_index], raft.status().progress
            ordered_at = max(entry.index for entry in log if entry.type or entry.data.startswith(log_records.SETTINGS))
            answered = sum(progress[one].match >= ordered_at for one in after)
            demand(2 * answered > len(after), "relied on members that have not answered since the last order")

    def _replaces(self, leader: Host, voter: Member) -> None:
        simulation, members = self._simulation, leader.membership.members()
        spares = [one.member_id for one in members if one.is_learner]
        demand(any(self._has_kept_up(leader, one) for one in spares), "a voter was removed without a replacement")
        demand((len(members) - len(spares)) % 2, "a second voter was removed before the first was replaced")
        assert leader.raft
        demand(
            simulation.loading.get(voter.member_id) != (leader.id, leader.raft.term),
            "replaced while it loads a snapshot",
        )
        at_its_address = any(one.is_learner and one.peer_urls == voter.peer_urls for one in members)
        if at_its_address or sum(one.name == voter.name for one in members) > 1:
            simulation.count("replace by namesake")
            self._for_strangers.discard(voter.member_id)
            needed = simulation.times.takeover_seconds
        else:
            simulation.count("replace by spare")
            self._for_strangers.add(voter.member_id)
            needed = simulation.times.replace_after_seconds
            demand(needed, "replaced although that is switched off")
            times = self.records[leader.volume.cluster_id].replaced_at
            lately = sum(simulation.now - at < simulation.times.window_seconds for at in times)
            is_deposed = leader.raft.term < self.records[leader.volume.cluster_id].log[-1].term
            demand(is_deposed or lately < (len(members) - len(spares) - 1) // 2, "too many replacements in an hour")
        demand(self._silence(leader, voter.member_id) >= needed, "replaced too early")

    def _silence(self, leader: Host, member_id: int) -> int:
        """Return for how many of the ticks in which it ran a leader has had no answer to a heartbeat."""
        return 0 if member_id == leader.id else self._simulation.ticks[leader] - leader.heard_at.get(member_id, NEVER)

    def _was_heard(self, leader: Host, member_id: int) -> bool:
        ticks = self._simulation.ticks[leader] - self._simulation.answered_at.get((leader.id, member_id), NEVER)
        return member_id == leader.id or ticks <= 1 + self._simulation.times.lapse_seconds / leader.clock_rate

    def _has_kept_up(self, leader: Host, member_id: int) -> bool:
        ticks = self._simulation.now - leader.acknowledged_at.get(member_id, self._simulation.now)
        return ticks >= self._simulation.times.healthy_seconds and self._was_heard(leader, member_id)

    def applies(self, host: Host, entry: Entry) -> None:
        """Check an entry that a member has applied. The first to apply a write acknowledges it."""
        record = self.records[host.volume.cluster_id]
        if entry.index > len(record.proposal.founders):
            self.served.add(host.id)
        if entry.index <= len(record.log):
            demand(record.log[entry.index - 1] == entry, "an acknowledged entry was lost")
            return
        record.log.append(entry)
        if entry.type:
            voters = [one.member_id for one in host.membership.members() if not one.is_learner]
            if self._for_strangers & set(record.voters) - set(voters) and SHRINKING not in host.membership.settings:
                record.replaced_at.append(self._simulation.now)
            record.voters = voters
        elif entry.data.startswith(b"write"):
            self._simulation.count("write acknowledged")
