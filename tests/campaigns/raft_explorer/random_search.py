"""Plays short seeded runs that are biased towards the orders of events in which consensus tends to break.

A run consists of episodes. In each, only some members are connected, and only some of their disks finish writes.
Unlike uniformly random faults, an episode forces an election or a request, and often ends just after a new leader, a
commit or a write, before the other members have learned of it.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import count
from random import Random

from kvserver.raft import ConfState, MessageType, RawNode
from tests.campaigns.raft_explorer.cluster import Cluster, between
from tests.campaigns.raft_explorer.counterexample import Counterexample
from tests.campaigns.raft_explorer.events import PROCESS
from tests.campaigns.raft_explorer.invariants import ViolationError, membership_changes
from tests.campaigns.raft_explorer.member import NodeFactory, Settings


@dataclass(frozen=True, slots=True)
class Profile:
    """The character of a run. The numbers are probabilities."""

    changes_members: bool
    delay: float
    """The probability that a member does not process an event immediately."""
    repetition: float
    crash: float
    compaction: float
    election: float

    @classmethod
    def draw(cls, rng: Random) -> Profile:
        changes_members = rng.random() < 0.5
        return cls(
            changes_members=changes_members,
            delay=rng.choice([0.0, 0.0, 0.1, 0.4]),
            repetition=rng.choice([0.0, 0.1, 0.3]),
            crash=rng.choice([0.0, 0.1, 0.3]),
            compaction=rng.choice([0.0, 0.0, 0.2]),
            election=rng.choice([0.05, 0.1, 0.3] if changes_members else [0.1, 0.3, 0.6]),
        )


@dataclass(frozen=True, slots=True)
class Episode:
    """The members' parts in an episode. The ``initiator`` is a leader or is about to campaign."""

    initiator: int
    others: list[int]
    connected: list[int]
    working_disks: list[int]


def _draw_settings(rng: Random, profile: Profile, make_node: NodeFactory) -> Settings:
    size = rng.choice([3, 4, 4, 5] if profile.changes_members else [2, 3, 3, 3, 3, 3, 4])
    voter_count = rng.choice([1, 2, 3, 3, 3, 3]) if profile.changes_members else size
    last_learner = rng.choice([0, 4, 5])
    members = tuple(range(1, size + 1))
    return Settings(
        size=size,
        initial=ConfState(voters=members[:voter_count], learners=members[voter_count:last_learner]),
        pre_vote=rng.random() < 0.2,
        check_quorum=rng.random() < 0.15,
        message_bytes_max=rng.choice([1, 1, 1000]),
        inflight_messages_max=rng.choice([1, 2, 256]),
        write_bytes_max=rng.choice([0, 0, 1]),
        make_node=make_node,
    )


class RandomRun:
    """One run, which its seed determines."""

    def __init__(self, seed: int, make_node: NodeFactory = RawNode) -> None:
        self._rng = Random(seed)
        self._profile = Profile.draw(self._rng)
        self._cluster = Cluster(_draw_settings(self._rng, self._profile, make_node))
        self._read_ids = count()

    def run(self) -> Counterexample | None:
        """Return the first violation, if there is one."""
        try:
            for _ in range(self._rng.choice([8, 16, 32])):
                episode = self._begin_episode()
                self._play(episode)
                self._inject_faults(episode)
        except ViolationError as violation:
            return Counterexample(self._cluster.settings, self._cluster.steps, violation)
        return None

    def counts(self) -> Counter[str]:
        """Return how much has happened."""
        cluster = self._cluster
        history = cluster.history
        return Counter(
            runs=1,
            steps=len(cluster.steps),
            leaders=len(history.leaders),
            commits=len(history.committed),
            reconfigurations=len(membership_changes(history.committed)),
            reads=len(history.reads),
            crashes=sum(step.events[0][0] == "crash" for step in cluster.steps),
            snapshots=sum(packet.snapshot is not None for packet in cluster.sent),
        )

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _step(self, member_id: int, *event: object) -> None:
        processing = () if self._chance(self._profile.delay) else PROCESS
        self._cluster.step(member_id, event, *processing)

    # -- the phases of an episode ---------------------------------------------------------------------------------

    def _begin_episode(self) -> Episode:
        """Give a leader some requests, or start an election."""
        cluster = self._cluster
        leaders = cluster.leaders()
        if leaders and not self._chance(self._profile.election):
            episode = self._draw_episode(leaders)
            self._make_requests(episode)
            return episode
        voters = [member_id for member_id, view in cluster.views.items() if member_id in view.conf_state.voters]
        episode = self._draw_episode(voters or list(cluster.members))
        # With `check_quorum`, members that still have a leader would ignore the candidate.
        if cluster.settings.check_quorum:
            for member_id in episode.connected:
                self._step(member_id, "forget_leader")
        self._step(episode.initiator, "campaign")
        return episode

    def _draw_episode(self, possible_initiators: list[int]) -> Episode:
        rng = self._rng
        size = self._cluster.settings.size
        initiator = rng.choice(possible_initiators)
        others = [member_id for member_id in self._cluster.members if member_id != initiator]
        rng.shuffle(others)
        # The first choice, `size // 2` peers plus the initiator, is the smallest majority.
        peer_counts = [size // 2, rng.randrange(1, size)]
        if self._profile.changes_members:
            peer_counts.append(3)
        connected = [initiator, *others[: rng.choice(peer_counts)]]
        working_disks = [member_id for member_id in connected if self._chance(0.85)]
        return Episode(initiator, others, connected, working_disks)

    def _play(self, episode: Episode) -> None:
        """Let the connected members work until they are idle, or until the episode is cut short."""
        cluster = self._cluster
        ends_after = self._rng.choice(["election", "commit", "follower write", None, None, None])
        for _ in range(self._rng.choice([3, 10, 60, 60])):
            history = cluster.history
            views = dict(cluster.views)
            member_id = self._advance(episode)
            if member_id is None:
                return
            has_written = cluster.views[member_id].disk != views[member_id].disk
            happened = {
                "election": cluster.history.leaders != history.leaders,
                "commit": cluster.history.committed != history.committed,
                "follower write": has_written and member_id != episode.initiator,
            }
            if happened["commit"] and self._chance(0.3):
                # Read from every leader, because a deposed leader does not know about this commit and could serve a
                # stale read.
                for leader in cluster.leaders():
                    self._read(leader)
            if self._chance(0.05):
                self._make_requests(episode)
            if has_written and self._chance(self._profile.crash / 2):
                self._step(member_id, "crash", 0)
            if ends_after and happened[ends_after]:
                return

    def _advance(self, episode: Episode) -> int | None:
        """Let one member receive a packet, finish a write or catch up. Return it, or None if all are idle."""
        rng = self._rng
        cluster = self._cluster
        if self._chance(self._profile.repetition) and (sent := between(episode.connected, cluster.sent)):
            packet = rng.choice(sent)
            self._step(packet.to_id, "receive", packet)
            return packet.to_id
        packets = between(episode.connected, cluster.undelivered)
        writers = [member_id for member_id in episode.working_disks if cluster.members[member_id].writing]
        is_idle = not packets and not writers
        if self._profile.delay and (is_idle or self._chance(0.2)):
            member_id = rng.choice(episode.connected)
            cluster.step(member_id, *rng.choice([PROCESS, [("turn",)]]))
            return member_id
        if is_idle:
            return None
        if writers and (not packets or self._chance(0.4)):
            member_id = rng.choice(writers)
            self._step(member_id, "persist")
            return member_id
        packet = packets[0] if self._chance(0.5) else rng.choice(packets)
        cluster.undelivered.remove(packet)
        self._step(packet.to_id, "receive", packet)
        return packet.to_id

    def _inject_faults(self, episode: Episode) -> None:
        rng = self._rng
        cluster = self._cluster
        if self._chance(self._profile.crash):
            victim = cluster.members[rng.choice(episode.connected)]
            self._step(victim.id, "crash", rng.randint(0, len(victim.pending_records())))
        if self._chance(self._profile.crash) and episode.initiator in cluster.leaders():
            # The leader sends an entry that never reaches its own disk.
            self._step(episode.initiator, "propose")
            self._step(episode.initiator, "crash", 0)
        if self._chance(self._profile.repetition):
            self._flood(rng.choice(episode.others))
        if self._chance(self._profile.compaction):
            self._step(rng.choice(episode.connected), "compact")
        if self._chance(0.5):
            cluster.undelivered.clear()

    def _flood(self, member_id: int) -> None:
        """Deliver a member's recent appends, of all terms, faster than its disk can write. It may then crash."""
        cluster = self._cluster
        appends = [packet for packet in cluster.sent if packet.to_id == member_id and packet.type is MessageType.APPEND]
        for packet in appends[-self._rng.randint(2, 8) :]:
            cluster.step(member_id, ("receive", packet))
        cluster.step(member_id, *PROCESS)
        if self._chance(self._profile.crash):
            self._step(member_id, "crash", len(cluster.members[member_id].pending_records()))

    # -- requests -------------------------------------------------------------------------------------------------

    def _make_requests(self, episode: Episode) -> None:
        rng = self._rng
        leader = episode.initiator
        weights = {"propose": 4, "tick": 3, "read": 1, "transfer": 1, "unreachable": 1}
        if self._profile.changes_members:
            weights["change"] = 6
        for name in rng.choices(list(weights), list(weights.values()), k=rng.randint(1, 3)):
            other = rng.choice(episode.others)
            if name == "read":
                self._read(rng.choice([leader, other]))
            elif name == "change":
                self._change_member(leader, leader if self._chance(0.15) else other)
            elif name == "transfer":
                self._step(leader, name, other)
            elif name == "unreachable":
                self._step(leader, name, other, self._chance(0.5))
            else:
                self._step(leader, name)
        if self._chance(0.5):
            self._step(leader, "tick")

    def _read(self, member_id: int) -> None:
        self._step(member_id, "read", b"%d" % next(self._read_ids))

    def _change_member(self, leader: int, member_id: int) -> None:
        state = self._cluster.views[leader].conf_state
        if member_id in state.voters:
            type_name = "REMOVE_NODE"
        elif member_id in state.learners:
            type_name = "ADD_NODE"
        else:
            type_name = self._rng.choice(["ADD_NODE", "ADD_LEARNER_NODE"])
        self._step(leader, "change", type_name, member_id)
