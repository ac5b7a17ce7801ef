"""Members come and go at random while others crash and are cut off: in the end all agree, and no write is lost."""

from __future__ import annotations

from random import Random

import pytest

from kvserver import limits
from kvserver.node.core.membership import Member, addition, promotion, removal
from kvserver.raft import ConfChange
from tests.kvserver.node.cluster import Cluster
from tests.kvserver.node.shell import Ticket

STEPS = 60
MEMBERS_MAX = 5


class Campaign:
    """One random history."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.cluster = Cluster(3, seed)
        self.cluster.elect()
        self.cluster.loss, self.cluster.repetition = self.rng.choice([(0.0, 0.0), (0.05, 0.05), (0.2, 0.0)])
        self.cluster.reorder = self.rng.random() < 0.3
        self.next_id = 4
        self.ended: set[int] = set()
        self.written: dict[bytes, Ticket] = {}
        self.changes: list[tuple[ConfChange, Ticket]] = []

    def step(self, number: int) -> None:
        """Do something to one of the members, and let some time pass."""
        rng, cluster = self.rng, self.cluster
        member_id = rng.choice(list(cluster.members))
        shell = cluster.members[member_id]
        action = rng.randrange(12)
        if action < 4:
            self.written[b"%d" % number] = shell.put(b"%d" % number)
        elif action < 7:
            change = self.choose_change()
            ticket = Ticket(shell, change)
            self.changes.append((change, ticket))
            shell.engine.member_changes.request(change, ticket)
        elif action < 9:
            cluster.heal()
            cluster.isolate(member_id)
            cluster.lose_calls()
        elif action < 11:
            cluster.heal()
        else:
            cluster.crash(member_id)
            cluster.lose_calls()
        cluster.tick(rng.randrange(12))
        self.follow()

    def choose_change(self) -> ConfChange:
        """Return a change that is mostly possible."""
        chosen = self.rng.choice(list(self.cluster.members))
        kind = self.rng.randrange(3)
        if kind == 0 and len(self.cluster.members) < MEMBERS_MAX:
            self.next_id += 1
            urls = (f"http://127.0.0.1:{self.next_id}",)
            return addition(Member(self.next_id, urls, is_learner=self.rng.random() < 0.5))
        return removal(chosen) if kind == 1 else promotion(chosen)

    def follow(self) -> None:
        """Do what operators do: start members that were added; and what members do: end when they were removed."""
        cluster = self.cluster
        known = {
            member.member_id for shell in cluster.members.values() for member in shell.machine.membership.members()
        }
        for member_id in sorted(known - self.ended - set(cluster.members)):
            cluster.start(member_id)
        for member_id in self.told():
            self.end(member_id)

    def told(self) -> set[int]:
        """Those who are told that they were removed, by another voting member that knows it.

        (They also end by themselves after a while; the last one of two being cut off for longer is left out here.)
        """
        return {
            one
            for member_id, shell in self.cluster.members.items()
            if member_id in shell.machine.conf_state.voters
            for one in shell.machine.membership.removed()
            if one in self.cluster.members
        }

    def end(self, member_id: int) -> None:
        """Let a removed member go, for good."""
        self.ended.add(member_id)
        self.cluster.members.pop(member_id).engine.stop()
        self.cluster.network = [item for item in self.cluster.network if member_id not in item[:2]]

    def finish(self) -> None:
        """Mend everything, and check what is left."""
        cluster = self.cluster
        cluster.heal()
        cluster.loss = cluster.repetition = 0.0
        cluster.lose_calls()
        for _ in range(100):
            cluster.tick(5)
            self.follow()
            shells = list(cluster.members.values())
            applied = {shell.machine.applied_index for shell in shells}
            if len(applied) == 1 and any(shell.engine.is_leader for shell in shells) and not cluster.network:
                break
        cluster.check_equal()
        for shell in shells:
            members = shell.machine.membership.members()
            assert {one.member_id for one in members} == set(cluster.members)
            state = shell.machine.conf_state
            assert state.voters == tuple(one.member_id for one in members if not one.is_learner)
            assert state.learners == tuple(one.member_id for one in members if one.is_learner)
            for key, ticket in self.written.items():
                if ticket.done and isinstance(ticket.result, bytes):
                    assert shell.value(key) is not None, f"lost {key!r}"


@pytest.fixture(autouse=True)
def _removed_members_wait_to_be_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """A removed member that exits on its own can strand the last member, if that one was cut off all the while."""
    monkeypatch.setattr(limits, "REMOVED_ELECTION_TIMEOUTS", 10**6)


@pytest.mark.parametrize("seed", range(25))
@pytest.mark.slow
def test_random_membership_changes_under_faults_converge_and_lose_no_write(seed: int) -> None:
    campaign = Campaign(seed)
    for number in range(STEPS):
        campaign.step(number)
    campaign.finish()


@pytest.mark.slow
def test_membership_fuzz_test_achieves_successful_writes_and_every_kind_of_membership_change() -> None:
    """All kinds of changes succeed in it, and writes too."""
    kinds = set()
    writes = 0
    for seed in range(25):
        campaign = Campaign(seed)
        for number in range(STEPS):
            campaign.step(number)
        kinds |= {
            (change.changes[0].type, bool(change.context))
            for change, ticket in campaign.changes
            if ticket.done and isinstance(ticket.result, bytes)
        }
        writes += sum(ticket.done and isinstance(ticket.result, bytes) for ticket in campaign.written.values())
        if len(kinds) == 4 and writes > 50:
            return
    raise AssertionError((kinds, writes))
