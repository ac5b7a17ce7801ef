"""One run: machines and their network, a time of faults, then a calm in which the cluster has to become whole."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from random import Random

from kvserver.cluster.autopilot.policy import SHRINKING, HealingTimes, resizing, wanted_size
from kvserver.raft import Message, MessageType, ProgressState
from tests.campaigns.sim.forming.box import Box
from tests.campaigns.sim.forming.judge import ClusterRecord, Judge, RuleBrokenError, demand

CALM_TICKS_MAX = 300
_ANSWERS = (MessageType.HEARTBEAT_RESPONSE, MessageType.APPEND_RESPONSE)


class Story:
    """All that one seed decides. Faults strike the founding with even seeds, the running cluster with odd ones."""

    def __init__(self, seed: int, log: Callable[..., None] | None = None) -> None:
        self.rng = rng = Random(seed)
        self.now = 0
        self.counts: Counter[str] = Counter()
        self.times = HealingTimes(
            rng.choice((0, 4, 4, 9)),
            lapse_seconds=2,
            takeover_seconds=3,
            healthy_seconds=1.5,
            forget_seconds=5,
            window_seconds=25,
        )
        self.judge = Judge(self)
        self.owners: dict[int, Box] = {}
        self.cluster_of: dict[int, int] = {}
        self.messages: list[Message] = []
        self.loading: dict[int, tuple[int, int]] = {}
        """Who loads a snapshot, of which leader in which term."""
        self.ticks: Counter[Box] = Counter()
        """In how many ticks each machine ran."""
        self.answered_at: dict[tuple[int, int], int] = {}
        self.loss = self.lateness = self._malice = 0.0
        self._log = log
        self._strikes_founding = seed % 2 == 0
        self._agenda: defaultdict[int, list[Callable[[], object]]] = defaultdict(list)
        self._cuts: set[tuple[Box, Box]] = set()
        size = rng.choice((1, 3, 3, 3, 3, 3, 3, 3, 3, 5))
        self._listed = [f"m{number}" for number in range(size)]
        self.boxes = [Box(self, f"m{number}", self._listed) for number in range(size + rng.choice((0, 0, 1, 1, 2, 3)))]
        self.routes = {address: box for box in self.boxes for address in (box.address, box.url)}

    def run(self) -> None:
        """Play the story; raises ``RuleBrokenError``."""
        if self._strikes_founding:
            self._make_mistakes()
            faults = (self._wipe, self._crash, self._cut, self._relist, self._wipe_all, self._copy_disk, self._move)
            self._storm(self.rng.randint(6, 18), faults)
        else:
            self._calm()
            faults = (self._wipe, self._wipe, self._crash, self._vanish, self._vanish, self._cut, self._pause)
            faults += (self._resize, self._clone, self._lag, self._roll_back)
            if len(self.boxes) > len(self._listed) + 1 and self.chance(0.4):
                faults = self.rng.choice(((self._vanish,), (self._vanish, self._resize), (self._lag,)))
            self._storm(self.rng.randint(8, 26), faults)
        self.count(f"end: {self._calm()}")

    def chance(self, probability: float) -> bool:
        """Return True that often."""
        return probability > 0 and self.rng.random() < probability

    def count(self, event: str, *details: object) -> None:
        """Count an event, and trace it."""
        self.counts[event] += 1
        self.say(event, *details)

    def say(self, *what: object) -> None:
        """Trace something."""
        if self._log:
            self._log(self.now, *what)

    def later(self, action: Callable[[], object], ticks_max: int = 5) -> None:
        """Do something in a later tick."""
        self._agenda[self.now + self.rng.randint(1, ticks_max)].append(action)

    # -- time and network -----------------------------------------------------------------------------------------

    def _tick(self) -> None:
        self.now += 1
        awake = [box for box in self.boxes if box.wakes_at <= self.now]
        for box in awake:
            self.ticks[box] += 1
        for action in self._agenda.pop(self.now, ()):
            action()
        for box in awake:
            if box.wakes_at <= self.now:
                box.tick()
        while self.messages:
            messages, self.messages = self.messages, []
            for message in messages:
                if message.type is MessageType.SNAPSHOT:
                    self._send_snapshot(message)
                elif self.loss and self.chance(self.loss):
                    self.count("message lost")
                elif self.lateness and self.chance(self.lateness / 2):
                    self.count("message late")
                    self.later(partial(self._deliver, message))
                    if self.chance(0.5):
                        self.count("message repeated")
                        self._deliver(message)
                else:
                    self._deliver(message)

    def reach(self, asker: Box, address: str) -> Box | None:
        """Return the machine at an address, if a question and its answer get through."""
        box = self.routes.get(address)
        if box is None or box.wakes_at > self.now or (self.loss and self.chance(self.loss / 2)):
            return None
        return None if self._cuts and ((asker, box) in self._cuts or (box, asker) in self._cuts) else box

    def _deliver(self, message: Message) -> bool:
        from_id = message.from_id
        sender, box = self.owners[from_id], self.owners[message.to_id]
        if box.id != message.to_id or not box.raft or box.wakes_at > self.now or box.id in self.loading:
            return False
        if (sender, box) in self._cuts or box.volume.cluster_id != self.cluster_of[from_id]:
            return False
        if box.membership.is_removed(from_id):
            return False
        if message.type in _ANSWERS and message.term == box.raft.term:
            self.answered_at[box.id, from_id] = self.ticks[box]
            if message.type is MessageType.HEARTBEAT_RESPONSE:
                box.heard_at[from_id] = self.ticks[box]
            elif not message.reject:
                box.acknowledged_at.setdefault(from_id, self.now)
                self.loading.pop(from_id, None)  # a late answer can make the snapshot needless
        box.raft.step(message)
        box.turn()
        return True

    def _send_snapshot(self, message: Message) -> None:
        """Keep the receiver busy for a while, so that it answers nothing."""
        sender = self.owners[message.from_id]
        raft = sender.raft

        def arrive() -> None:
            self.loading.pop(message.to_id, None)
            arrived = self._deliver(message)
            if raft and sender.raft is raft and raft.term == message.term:
                raft.report_snapshot(message.to_id, ok=arrived)

        self.count("snapshot", message.to_id)
        progress = raft and raft.status().progress.get(message.to_id)
        if progress and progress.state is ProgressState.SNAPSHOT:  # else it is needless already
            self.loading[message.to_id] = (message.from_id, message.term)
        self.later(arrive, 12)

    def _tell_removed(self) -> None:
        """Let members that were removed hear so from one whom they reach."""
        for teller in self._leaders():
            for member_id in teller.membership.removed():
                box = self.owners[member_id]
                if box.id == member_id and box.raft and box.is_awake and self.reach(box, teller.address):
                    self.count("came back after its removal", box.address)
                    box.wipe(was_member=True)

    def witnesses(self, box: Box) -> list[Box]:
        """Return the other members of a machine's cluster that run and can connect to it."""
        others = [one for one in self.boxes if one is not box and one.raft and one.is_awake]
        return [
            one for one in others if one.volume.cluster_id == box.volume.cluster_id and (one, box) not in self._cuts
        ]

    def _leaders(self) -> list[Box]:
        return [box for box in self.boxes if box.raft and box.raft.is_leader and box.is_awake]

    def _write(self) -> None:
        for leader in self._leaders():
            assert leader.raft
            if not leader.raft.lead_transferee:
                leader.raft.propose(b"write %d at %d" % (self.now, leader.id))

    # -- faults ---------------------------------------------------------------------------------------------------

    def _storm(self, ticks: int, faults: tuple[Callable[[Box], None], ...]) -> None:
        rng = self.rng
        self.loss, self.lateness = rng.choice((0, 0.02, 0.1)), rng.choice((0, 0.05, 0.2))
        self._malice = rng.choice((0, 0.1, 0.3))
        rate = rng.choice((0.05, 0.1, 0.25))
        for tick in range(ticks):
            if self.chance(rate) or not (tick or self._strikes_founding):
                fault, box = rng.choice(faults), rng.choice(self.boxes)
                self.count(fault.__name__.replace("_", " ").strip(), box.address)
                fault(box)
            if self.chance(0.15):
                self._write()
            self._tick()
            self._tell_removed()

    def stepped(self, box: Box) -> None:
        """Strike, now and then, right after a promise, a start or a change of members."""
        if self.chance(self._malice):
            fault = self.rng.choice((self._wipe, self._crash, self._cut, *[self._move] * self._strikes_founding))
            victim = box if self.chance(0.5) else self.rng.choice(self.boxes)
            self.count(f"{fault.__name__[1:]} right after a step", victim.address)
            fault(victim)

    def _make_mistakes(self) -> None:
        rng = self.rng
        day = rng.randint(4, 14) if self.chance(0.15) else None
        for box in self.boxes:
            if self.chance(0.2):
                box.wakes_at = rng.randint(1, 8)
            if day:
                box.token_ends_at = day + rng.randint(-3, 3)  # by its own calendar
        if self.chance(0.3):
            self.count("relist")
            self._relist(rng.choice(self.boxes))
        if self.chance(0.05):
            self.count("wrong URL")
            del self.routes[rng.choice(self.boxes).url]

    def _relist(self, box: Box) -> None:
        """Start some machines again with a list of their own."""
        others = [other for other in self.boxes if other is not box]
        group = [box, *self.rng.sample(others, 2 if len(others) > 1 and self.chance(0.8) else 0)]
        for one in group:
            if self.chance(0.8):
                one.addresses = [other.address for other in group]
                one.crash()

    def _wipe(self, box: Box) -> None:
        box.wipe()
        box.wakes_at = self.now + self.rng.randint(1, 3)

    def _wipe_all(self, box: Box) -> None:
        for other in self.boxes:
            if other is not box or self.chance(0.5):
                self._wipe(other)
        if self.chance(0.3):
            box.wipe(was_member=True)

    def _crash(self, box: Box) -> None:
        box.crash()
        box.clock_offset = self.rng.uniform(0, 1e6)
        box.wakes_at = self.now + self.rng.randint(1, 5)

    def _move(self, box: Box) -> None:
        """Restart some machines with their disks at new URLs."""
        for one in self.boxes:
            if one is box or self.chance(0.5):
                self.routes.pop(one.url, None)
                one.move(f"https://{one.address}-{self.rng.getrandbits(24)}")
                self.routes[one.url] = one

    def _vanish(self, box: Box) -> None:
        box.crash()
        box.wakes_at = self.now + self.rng.randint(8, 30)

    def _pause(self, box: Box) -> None:
        box.wakes_at = self.now + self.rng.randint(2, 9)

    def _cut(self, box: Box) -> None:
        """Cut the network in two: both ways, or one."""
        side = [box, *(other for other in self.boxes if self.chance(0.25))]
        out = {(one, other) for one in side for other in self.boxes if other not in side}
        back = {(other, one) for one, other in out}
        self._cuts = cuts = self.rng.choice((out, back, out | back, out | back))
        self.later(cuts.clear, 14)

    def _resize(self, box: Box) -> None:
        for leader in self._leaders():
            leader.propose(resizing(self.rng.choice((1, 3, 5, 5))))

    def _clone(self, box: Box) -> None:
        """Start the last machine anew under the name of another."""
        self.boxes[-1].name = box.name
        self._wipe(self.boxes[-1])

    def _copy_disk(self, box: Box) -> None:
        """Start some machines from the image of one that waits for its cluster, perhaps with a promise."""
        for other in self.boxes:
            if other is not box and not box.volume.cluster_id and self.chance(0.6):
                other.restore(box.image())

    def _roll_back(self, box: Box) -> None:
        """Restore a member's disk to what it is now, once a leader that can tell has seen it acknowledge more."""
        image = box.image()
        last = image.snapshot.index + len(image.entries)

        def restore() -> None:
            statuses = [one.raft.status() for one in self.witnesses(box) if one.raft]
            acknowledged = [
                min(one.progress[box.id].match, one.commit_index) for one in statuses if box.id in one.progress
            ]
            if box.raft and box.id == image.machine.id and max(acknowledged, default=0) > last:
                self.count("rolled back", box.address)
                self.judge.rolled_back.add(box.id)
                box.restore(image)
                box.tick()
                demand(box.id != image.machine.id, "a rolled-back member runs on")

        if box.raft:
            self._write()
            self.later(restore)

    def _lag(self, box: Box) -> None:
        """Let a machine miss entries that the leader then drops."""

        def compact() -> None:
            for leader in self._leaders():
                assert leader.raft
                leader.raft.compact(leader.raft.applied_index)

        box.wakes_at = self.now + 3
        self._write()
        self._agenda[self.now + 2].append(compact)

    # -- the calm -------------------------------------------------------------------------------------------------

    def _calm(self) -> str:
        """Mend network and flags, start all machines, and return how the story ends."""
        self.say("calm")
        self.loss = self.lateness = self._malice = 0.0
        self._cuts = set()
        for box in self.boxes:
            box.wakes_at = 0
            self.routes[box.url] = box
            if box.addresses != self._listed:
                box.addresses = self._listed
                box.crash()
            if box.name != box.address:
                box.name = box.address
                box.wipe()
        for _ in range(CALM_TICKS_MAX):
            self._tick()
            self._tell_removed()
            if end := self._end():
                return end
        raise RuleBrokenError("the cluster did not become whole")

    def _end(self) -> str:
        """Return how the story has ended; empty while something is still due."""
        listed = self.boxes[: len(self._listed)]
        clusters = {box.volume.cluster_id for box in self.boxes} - {0}
        if len(clusters) > 1:
            return "clusters of separate lists"
        if not any(box.volume.cluster_id for box in listed):
            if any(box.volume.was_member or self.now >= box.token_ends_at for box in listed):
                return "founding refused"
            if any(map(self._is_bound_to_untraceable, listed)):
                return "bound to a founder that moved and was unlisted"
            return ""
        record = self.judge.records[clusters.pop()]
        if leaders := self._leaders():
            return "whole" if self._is_whole(leaders[0], record) else ""
        views = [box.raft.conf_state.voters for box in self.boxes if box.raft and box.id in record.voters]
        lost = any(2 * sum(map(self._has_disk, voters)) <= len(voters) for voters in (record.voters, *views))
        return "majority of disks lost" if lost else ""

    def _is_bound_to_untraceable(self, box: Box) -> bool:
        """Return whether a machine has promised a founder that it cannot find, and that may therefore have started."""
        founders = box.volume.promise.founders if box.volume.promise else ()
        return any(one.name not in self._listed and one.peer_urls[0] not in self.routes for one in founders)

    def _has_disk(self, member_id: int) -> bool:
        box = self.owners[member_id]
        promise = box.volume.promise
        # A founder that has moved cannot be told from a clone, and so does not start, unless it is listed.
        is_suspect = not box.raft and promise and promise.has_moved(box.volume.machine)
        return box.id == member_id and not (is_suspect and box.address not in self._listed)

    def _is_whole(self, leader: Box, record: ClusterRecord) -> bool:
        """Return whether all machines have all that was acknowledged, and as many vote as can."""
        if not all(box.raft and box.raft.applied_index == len(record.log) for box in self.boxes):
            return False
        assert leader.raft
        size = min(wanted_size(leader.membership), (len(self.boxes) - 1) | 1)
        is_idle = leader.raft.last_index() == len(record.log) and SHRINKING not in leader.membership.settings
        return is_idle and len(record.voters) == size and all(map(self._has_disk, record.voters))
