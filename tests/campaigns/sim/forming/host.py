"""One simulated machine: the thinnest shell around ``Formation``, ``HealingPolicy`` and the Raft core."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from kvserver.cluster.autopilot.policy import (
    Decision,
    HandoverDecision,
    HealingPolicy,
    MemberDecision,
    SettingsDecision,
)
from kvserver.cluster.bootstrap.formation import (
    Applicant,
    Bootstrap,
    BootstrapBlocker,
    BootstrapProposal,
    Formation,
    Join,
    MachineStatus,
    Promise,
    RenewId,
)
from kvserver.errors import Code, KvError, MemberNotFoundError
from kvserver.node.core import log_records
from kvserver.node.core.membership import Membership
from kvserver.raft import (
    ConfChange,
    Config,
    Entry,
    HardState,
    InitialState,
    ProposalDroppedError,
    RawNode,
    RolledBackError,
    Snapshot,
)

if TYPE_CHECKING:
    from tests.campaigns.sim.forming.simulation import Simulation

ELECTION_TICKS = 3


@dataclass(slots=True)
class Volume:
    """What survives a crash."""

    machine: Applicant
    was_member: bool = False
    promise: BootstrapProposal | None = None
    cluster_id: int = 0
    started_at: int = 0
    hard_state: HardState = field(default_factory=HardState)
    snapshot: Snapshot = field(default_factory=Snapshot)
    entries: list[Entry] = field(default_factory=list)


def apply_entry(membership: Membership, entry: Entry) -> ConfChange | None:
    """Apply an entry; return the change of members that it is."""
    if entry.type:
        change = ConfChange.decode(entry.data)
        membership.change(change)
        return change
    if entry.data[:1] == log_records.SETTINGS:
        values, expected = log_records.decode_settings(entry.data)
        if all(membership.settings.get(name) == value for name, value in expected.items()):
            membership.settings = {name: value for name, value in (membership.settings | values).items() if value}
    return None


class Host:
    """A machine with its flags, clock and disk. Others list it as ``address``; it advertises ``url``."""

    def __init__(self, simulation: Simulation, address: str, addresses: list[str]) -> None:
        self.simulation = simulation
        self.address = self.name = address
        self.url = f"https://{address}"
        self.addresses = addresses
        self.clock_rate = simulation.rng.uniform(0.75, 1)
        self.clock_offset = simulation.rng.uniform(0, 1e6)
        self.token_ends_at = 1 << 30
        self.wakes_at = 0
        """Until this tick it is off, or stands still."""
        self.raft: RawNode | None = None
        self.formation: Formation | None = None
        self.wipe()

    def wipe(self, *, was_member: bool = False) -> None:
        """End the process, and give the machine an empty data directory."""
        self.crash()
        self.volume = Volume(Applicant(self.simulation.rng.getrandbits(48) + 1, self.name, (self.url,)), was_member)
        self.id = self.volume.machine.id
        self.simulation.owners[self.id] = self

    def image(self) -> Volume:
        """Return a copy of its disk."""
        return replace(self.volume, entries=list(self.volume.entries))

    def restore(self, image: Volume) -> None:
        """End the process, and give the machine the image of its own disk or of another's."""
        self.crash()
        self.volume = replace(image, machine=Applicant(image.machine.id, self.name, (self.url,)))
        self.id = image.machine.id

    def move(self, url: str) -> None:
        """End the process, and give the machine another URL. Its address follows, like a DNS name."""
        self.crash()
        self.url = url
        self.volume.machine = replace(self.volume.machine, peer_urls=(url,))

    def crash(self) -> None:
        """End the process."""
        self.raft = self.formation = None
        self._answers: dict[str, MachineStatus | None] | None = None

    def standing(self) -> MachineStatus | None:
        """Return what it answers to those who look for a cluster."""
        volume = self.volume
        if self.raft:
            members = (one.member_id for one in self.membership.members())
            served = tuple(one for one in members if one in self.simulation.checker.served)
            return MachineStatus(volume.machine, promise=volume.promise, cluster_id=volume.cluster_id, served=served)
        return self.formation.standing() if self.formation else None

    def tick(self) -> None:
        """Let a tick pass, starting the process if it does not run."""
        if self.raft:
            self.raft.tick()
            self._observe()
            if self.raft.is_leader:
                self.propose(self.policy.decide())
            self.turn()
        elif self.volume.cluster_id:
            self._start_raft()
            self.meet(self.simulation.witnesses(self))
        else:
            self._go_round()

    # -- without a cluster ----------------------------------------------------------------------------------------

    def _go_round(self) -> None:
        """Go on with a round, whose questions and answers may each take ticks."""
        if self.formation is None and not Formation.may_keep_id(self.volume.machine, self.volume.promise):
            self.simulation.checker.renews_at_start(self)
            self.wipe(was_member=self.volume.was_member)
        simulation, volume = self.simulation, self.volume
        if self.formation is None:
            self.formation = Formation(volume.machine, len(self.addresses), simulation.rng, promise=volume.promise)
        if self._answers is None:
            self._answers, self._unasked = {}, list(self.formation.addresses_to_poll(self.addresses))
            self.round_began_at = simulation.now
        unasked, self._unasked = self._unasked, []
        for address in unasked:
            if simulation.chance(simulation.lateness):
                self._unasked.append(address)
            else:
                other = simulation.reach(self, address)
                self._answers[address] = other.standing() if other else None
        if self._unasked or simulation.chance(2 * simulation.lateness):
            return
        answers, self._answers = self._answers, None
        blocker = BootstrapBlocker.OLD_TOKEN if simulation.now >= self.token_ends_at else BootstrapBlocker.NONE
        step = self.formation.decide(
            self.addresses, answers, BootstrapBlocker.FORMER_MEMBER if volume.was_member else blocker
        )
        match step:
            case Promise(proposal):
                simulation.checker.promises(self, proposal)
                volume.promise = proposal
                if proposal:
                    # This host now owns the member id, because it may have the only remaining copy of another machine's
                    # disk.
                    simulation.owners[self.id] = self
                self.formation.promised(proposal)
                simulation.stepped(self)
            case Bootstrap(proposal):
                simulation.checker.founds(self, proposal)
                self._enter(proposal.cluster_id, proposal)
            case RenewId():
                simulation.count("id renewed", self.address)
                self.wipe(was_member=volume.was_member)
            case Join(cluster_id, via):
                self._apply(cluster_id, simulation.rng.choice(via))
            case _:
                simulation.say(self.address, step)

    def _apply(self, cluster_id: int, address: str) -> None:
        """Ask for admission, at the leader of the member at an address."""
        simulation, machine = self.simulation, self.volume.machine
        member = simulation.reach(self, address)
        if not (member and member.raft and member.raft.leader_id):
            return
        leader = simulation.reach(member, simulation.owners[member.raft.leader_id].address)
        if leader is None:
            return
        if simulation.chance(simulation.lateness):
            simulation.later(lambda: leader.admit(cluster_id, machine))
        answer = leader.admit(cluster_id, machine)
        if self.volume.machine is not machine:
            return
        if isinstance(answer, MemberNotFoundError):
            self.wipe(was_member=self.volume.was_member)
        elif answer is True:
            simulation.count("joined", self.address)
            self._enter(cluster_id, None)

    def _enter(self, cluster_id: int, proposal: BootstrapProposal | None) -> None:
        self.simulation.checker.enters(self)
        self.simulation.owners[self.id] = self
        self.volume.cluster_id, self.volume.promise, self.volume.started_at = cluster_id, proposal, self.simulation.now
        self.simulation.cluster_of[self.id] = cluster_id
        self._start_raft()
        self.simulation.stepped(self)

    # -- as a member ----------------------------------------------------------------------------------------------

    def _start_raft(self) -> None:
        volume = self.volume
        self.formation = None
        self.raft = RawNode(
            Config(self.id, self.simulation.rng, ELECTION_TICKS),
            InitialState(volume.hard_state, volume.snapshot, list(volume.entries)),
        )
        self.policy = HealingPolicy(self.raft, self.simulation.times)
        self.heard_at: dict[int, int] = {}
        self.acknowledged_at: dict[int, int] = {}
        self._load(volume.snapshot)
        if volume.promise and not self.raft.term:
            self.raft.bootstrap(
                [(one.member_id, one.message().SerializeToString()) for one in volume.promise.members()]
            )
        self.turn()

    def meet(self, witnesses: list[Host]) -> None:
        """Take what running members have witnessed of this one, as when their connections open."""
        assert self.raft
        try:
            for witness in witnesses:
                assert witness.raft
                self.raft.check_acknowledged(witness.id, witness.raft.acknowledged_by(self.id))
        except RolledBackError as error:
            self.simulation.checker.fences(self, error)
            self.wipe(was_member=True)

    def _load(self, snapshot: Snapshot) -> None:
        self.membership = Membership(settings={"token": "one"})
        for entry in self.simulation.checker.records[self.volume.cluster_id].log[: snapshot.index]:
            apply_entry(self.membership, entry)

    def _observe(self) -> None:
        self.policy.observe(self.membership, self.clock_offset + self.simulation.now * self.clock_rate)

    def admit(self, cluster_id: int, applicant: Applicant) -> bool | KvError:
        """Return whether a machine is a member, or why it is refused."""
        if not (self.raft and self.raft.is_leader and self.volume.cluster_id == cluster_id and self.is_awake):
            return False
        self._observe()
        try:
            decision = self.policy.admit(applicant)
        except KvError as error:
            if error.code == Code.ALREADY_EXISTS:
                self.simulation.count("name refused", applicant)
            return error
        self.propose(decision)
        return decision is None

    @property
    def is_awake(self) -> bool:
        """Whether it runs now."""
        return self.wakes_at <= self.simulation.now

    def propose(self, decision: Decision | None) -> None:
        """Propose what was decided."""
        assert self.raft
        if decision is None:
            return
        if isinstance(decision, HandoverDecision):
            self.simulation.count("handover", self.address, decision.words)
            self.raft.transfer_leader(decision.target)
            self.turn()
            return
        try:
            if isinstance(decision, SettingsDecision):
                self.raft.propose(
                    log_records.SETTINGS + log_records.encode_settings(decision.values, decision.expected)
                )
            else:
                self.simulation.checker.decides(self, decision)
                self.raft.propose_conf_change(decision.change)
        except ProposalDroppedError:
            return
        self.policy.proposed()
        self.turn()
        if isinstance(decision, MemberDecision):
            self.simulation.stepped(self)

    def turn(self) -> None:
        """Write, send and apply what the Raft core has."""
        raft, volume, simulation = self.raft, self.volume, self.simulation
        while raft and (ready := raft.ready()):
            simulation.messages += ready.messages
            if ready.needs_persist:
                if ready.snapshot:
                    volume.snapshot, volume.entries = ready.snapshot, []
                volume.hard_state = ready.hard_state or volume.hard_state
                if ready.entries:
                    volume.entries[ready.entries[0].index - volume.snapshot.index - 1 :] = ready.entries
                simulation.messages += ready.messages_after_persist
                raft.persisted(ready)
                if ready.snapshot:
                    self._load(ready.snapshot)
                    raft.applied_to(ready.snapshot.index)
            elif not ready.committed_entries:
                return
            for entry in ready.committed_entries:
                change = apply_entry(self.membership, entry)
                simulation.checker.applies(self, entry)
                raft.applied_to(entry.index)
                if change:
                    raft.apply_conf_change(change)
