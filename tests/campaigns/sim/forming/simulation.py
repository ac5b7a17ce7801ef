"""One run: machines and their network, a time of faults, then a calm in which the cluster has to become whole."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from random import Random

from kvserver.cluster.autopilot.policy import SHRINKING, HealingTimes, resizing, wanted_size
from kvserver.raft import Message, MessageType, ProgressState
from tests.campaigns.sim.forming.checker import Checker, ClusterRecord, RuleBrokenError, demand
from tests.campaigns.sim.forming.host import Host

CALM_TICKS_MAX = 300
_ANSWERS = (MessageType.HEARTBEAT_RESPONSE, MessageType.APPEND_RESPONSE)


class Simulation:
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
        self.checker = Checker(self)
        self.owners: dict[int, Host] = {}
        self.cluster_of: dict[int, int] = {}
        self.messages: list[Message] = []
        self.loading: dict[int, tuple[int, int]] = {}
        """Who loads a snapshot, of which leader in which term."""
        self.ticks: Counter[Host] = Counter()
        """In how many ticks each machine ran."""
        self.answered_at: dict[tuple[int, int], int] = {}
        self.loss = self.lateness = self._malice = 0.0
        self._log = log
        self._strikes_founding = seed % 2 == 0
        self._agenda: defaultdict[int, list[Callable[[], object]]] = defaultdict(list)
        self._cuts: set[tuple[Host, Host]] = set()
        size = rng.choice((1, 3, 3, 3, 3, 3, 3, 3, 3, 5))
        self._listed = [f"m{number}" for number in range(size)]
        self.hosts = [Host(self, f"m{number}", self._listed) for number in range(size + rng.choice((0, 0, 1, 1, 2, 3)))]
        self.routes = {address: host for host in self.hosts for address in (host.address, host.url)}

    def run(self) -> None:
        """Run the simulation; raises ``RuleBrokenError``."""
        if self._strikes_founding:
            self._make_mistakes()
            faults = (self._wipe, self._crash, self._cut, self._relist, self._wipe_all, self._copy_disk, self._move)
            self._storm(self.rng.randint(6, 18), faults)
        else:
            self._calm()
            faults = (self._wipe, self._wipe, self._crash, self._vanish, self._vanish, self._cut, self._pause)
            faults += (self._resize, self._clone, self._lag, self._roll_back)
            if len(self.hosts) > len(self._listed) + 1 and self.chance(0.4):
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
        awake = [host for host in self.hosts if host.wakes_at <= self.now]
        for host in awake:
            self.ticks[host] += 1
        for action in self._agenda.pop(self.now, ()):
            action()
        for host in awake:
            if host.wakes_at <= self.now:
                host.tick()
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

    def reach(self, asker: Host, address: str) -> Host | None:
        """Return the machine at an address, if a question and its answer get through."""
        host = self.routes.get(address)
        if host is None or host.wakes_at > self.now or (self.loss and self.chance(self.loss / 2)):
            return None
        return None if self._cuts and ((asker, host) in self._cuts or (host, asker) in self._cuts) else host

    def _deliver(self, message: Message) -> bool:
        from_id = message.from_id
        sender, host = self.owners[from_id], self.owners[message.to_id]
        if host.id != message.to_id or not host.raft or host.wakes_at > self.now or host.id in self.loading:
            return False
        if (sender, host) in self._cuts or host.volume.cluster_id != self.cluster_of[from_id]:
            return False
        if host.membership.is_removed(from_id):
            return False
        if message.type in _ANSWERS and message.term == host.raft.term:
            self.answered_at[host.id, from_id] = self.ticks[host]
            if message.type is MessageType.HEARTBEAT_RESPONSE:
                host.heard_at[from_id] = self.ticks[host]
            elif not message.reject:
                host.acknowledged_at.setdefault(from_id, self.now)
                # A delayed append response can make a snapshot that is in flight unnecessary.
                self.loading.pop(from_id, None)
        host.raft.step(message)
        host.turn()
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
        # Count the member as loading a snapshot only if the leader still considers that snapshot necessary.
        if progress and progress.state is ProgressState.SNAPSHOT:
            self.loading[message.to_id] = (message.from_id, message.term)
        self.later(arrive, 12)

    def _tell_removed(self) -> None:
        """Let members that were removed hear so from one whom they reach."""
        for teller in self._leaders():
            for member_id in teller.membership.removed():
                host = self.owners[member_id]
                if host.id == member_id and host.raft and host.is_awake and self.reach(host, teller.address):
                    self.count("came back after its removal", host.address)
                    host.wipe(was_member=True)

    def witnesses(self, host: Host) -> list[Host]:
        """Return the other members of a machine's cluster that run and can connect to it."""
        others = [one for one in self.hosts if one is not host and one.raft and one.is_awake]
        return [
            one for one in others if one.volume.cluster_id == host.volume.cluster_id and (one, host) not in self._cuts
        ]

    def _leaders(self) -> list[Host]:
        return [host for host in self.hosts if host.raft and host.raft.is_leader and host.is_awake]

    def _write(self) -> None:
        for leader in self._leaders():
            assert leader.raft
            if not leader.raft.lead_transferee:
                leader.raft.propose(b"write %d at %d" % (self.now, leader.id))

    # -- faults ---------------------------------------------------------------------------------------------------

    def _storm(self, ticks: int, faults: tuple[Callable[[Host], None], ...]) -> None:
        rng = self.rng
        self.loss, self.lateness = rng.choice((0, 0.02, 0.1)), rng.choice((0, 0.05, 0.2))
        self._malice = rng.choice((0, 0.1, 0.3))
        rate = rng.choice((0.05, 0.1, 0.25))
        for tick in range(ticks):
            if self.chance(rate) or not (tick or self._strikes_founding):
                fault, host = rng.choice(faults), rng.choice(self.hosts)
                self.count(fault.__name__.replace("_", " ").strip(), host.address)
                fault(host)
            if self.chance(0.15):
                self._write()
            self._tick()
            self._tell_removed()

    def stepped(self, host: Host) -> None:
        """Strike, now and then, right after a promise, a start or a change of members."""
        if self.chance(self._malice):
            fault = self.rng.choice((self._wipe, self._crash, self._cut, *[self._move] * self._strikes_founding))
            victim = host if self.chance(0.5) else self.rng.choice(self.hosts)
            self.count(f"{fault.__name__[1:]} right after a step", victim.address)
            fault(victim)

    def _make_mistakes(self) -> None:
        rng = self.rng
        day = rng.randint(4, 14) if self.chance(0.15) else None
        for host in self.hosts:
            if self.chance(0.2):
                host.wakes_at = rng.randint(1, 8)
            if day:
                # Each host has its own clock, so the token expires at a slightly different time on each.
                host.token_ends_at = day + rng.randint(-3, 3)
        if self.chance(0.3):
            self.count("relist")
            self._relist(rng.choice(self.hosts))
        if self.chance(0.05):
            self.count("wrong URL")
            del self.routes[rng.choice(self.hosts).url]

    def _relist(self, host: Host) -> None:
        """Start some machines again with a list of their own."""
        others = [other for other in self.hosts if other is not host]
        group = [host, *self.rng.sample(others, 2 if len(others) > 1 and self.chance(0.8) else 0)]
        for one in group:
            if self.chance(0.8):
                one.addresses = [other.address for other in group]
                one.crash()

    def _wipe(self, host: Host) -> None:
        host.wipe()
        host.wakes_at = self.now + self.rng.randint(1, 3)

    def _wipe_all(self, host: Host) -> None:
        for other in self.hosts:
            if other is not host or self.chance(0.5):
                self._wipe(other)
        if self.chance(0.3):
            host.wipe(was_member=True)

    def _crash(self, host: Host) -> None:
        host.crash()
        host.clock_offset = self.rng.uniform(0, 1e6)
        host.wakes_at = self.now + self.rng.randint(1, 5)

    def _move(self, host: Host) -> None:
        """Restart some machines with their disks at new URLs."""
        for one in self.hosts:
            if one is host or self.chance(0.5):
                self.routes.pop(one.url, None)
                one.move(f"https://{one.address}-{self.rng.getrandbits(24)}")
                self.routes[one.url] = one

    def _vanish(self, host: Host) -> None:
        host.crash()
        host.wakes_at = self.now + self.rng.randint(8, 30)

    def _pause(self, host: Host) -> None:
        host.wakes_at = self.now + self.rng.randint(2, 9)

    def _cut(self, host: Host) -> None:
        """Cut the network in two: both ways, or one."""
        side = [host, *(other for other in self.hosts if self.chance(0.25))]
        out = {(one, other) for one in side for other in self.hosts if other not in side}
        back = {(other, one) for one, other in out}
        self._cuts = cuts = self.rng.choice((out, back, out | back, out | back))
        self.later(cuts.clear, 14)

    def _resize(self, host: Host) -> None:
        for leader in self._leaders():
            leader.propose(resizing(self.rng.choice((1, 3, 5, 5))))

    def _clone(self, host: Host) -> None:
        """Start the last machine anew under the name of another."""
        self.hosts[-1].name = host.name
        self._wipe(self.hosts[-1])

    def _copy_disk(self, host: Host) -> None:
        """Start some machines from the image of one that waits for its cluster, perhaps with a promise."""
        for other in self.hosts:
            if other is not host and not host.volume.cluster_id and self.chance(0.6):
                other.restore(host.image())

    def _roll_back(self, host: Host) -> None:
        """Restore a member's disk to what it is now, once a leader that can tell has seen it acknowledge more."""
        image = host.image()
        last = image.snapshot.index + len(image.entries)

        def restore() -> None:
            statuses = [one.raft.status() for one in self.witnesses(host) if one.raft]
            acknowledged = [
                min(one.progress[host.id].match, one.commit_index) for one in statuses if host.id in one.progress
            ]
            if host.raft and host.id == image.machine.id and max(acknowledged, default=0) > last:
                self.count("rolled back", host.address)
                self.checker.rolled_back.add(host.id)
                host.restore(image)
                host.tick()
                demand(host.id != image.machine.id, "a rolled-back member runs on")

        if host.raft:
            self._write()
            self.later(restore)

    def _lag(self, host: Host) -> None:
        """Let a machine miss entries that the leader then drops."""

        def compact() -> None:
            for leader in self._leaders():
                assert leader.raft
                leader.raft.compact(leader.raft.applied_index)

        host.wakes_at = self.now + 3
        self._write()
        self._agenda[self.now + 2].append(compact)

    # -- recovery after the faults --------------------------------------------------------------------------------

    def _calm(self) -> str:
        """Mend network and flags, start all machines, and return how the run ends."""
        self.say("calm")
        self.loss = self.lateness = self._malice = 0.0
        self._cuts = set()
        for host in self.hosts:
            host.wakes_at = 0
            self.routes[host.url] = host
            if host.addresses != self._listed:
                host.addresses = self._listed
                host.crash()
            if host.name != host.address:
                host.name = host.address
                host.wipe()
        for _ in range(CALM_TICKS_MAX):
            self._tick()
            self._tell_removed()
            if end := self._end():
                return end
        raise RuleBrokenError("the cluster did not become whole")

    def _end(self) -> str:
        """Return how the run has ended; empty while something is still due."""
        listed = self.hosts[: len(self._listed)]
        clusters = {host.volume.cluster_id for host in self.hosts} - {0}
        if len(clusters) > 1:
            return "clusters of separate lists"
        if not any(host.volume.cluster_id for host in listed):
            if any(host.volume.was_member or self.now >= host.token_ends_at for host in listed):
                return "founding refused"
            if any(map(self._is_bound_to_untraceable, listed)):
                return "bound to a founder that moved and was unlisted"
            return ""
        record = self.checker.records[clusters.pop()]
        if leaders := self._leaders():
            return "whole" if self._is_whole(leaders[0], record) else ""
        views = [host.raft.conf_state.voters for host in self.hosts if host.raft and host.id in record.voters]
        lost = any(2 * sum(map(self._has_disk, voters)) <= len(voters) for voters in (record.voters, *views))
        return "majority of disks lost" if lost else ""

    def _is_bound_to_untraceable(self, host: Host) -> bool:
        """Return whether a machine has promised a founder that it cannot find, and that may therefore have started."""
        founders = host.volume.promise.founders if host.volume.promise else ()
        return any(one.name not in self._listed and one.peer_urls[0] not in self.routes for one in founders)

    def _has_disk(self, member_id: int) -> bool:
        host = self.owners[member_id]
        promise = host.volume.promise
        # A bootstrap member whose address has changed looks like a clone, so it starts only if its new address is
        # listed.
        is_suspect = not host.raft and promise and promise.has_moved(host.volume.machine)
        return host.id == member_id and not (is_suspect and host.address not in self._listed)

    def _is_whole(self, leader: Host, record: ClusterRecord) -> bool:
        """Return whether all machines have all that was acknowledged, and as many vote as can."""
        if not all(host.raft and host.raft.applied_index == len(record.log) for host in self.hosts):
            return False
        assert leader.raft
        size = min(wanted_size(leader.membership), (len(self.hosts) - 1) | 1)
        is_idle = leader.raft.last_index() == len(record.log) and SHRINKING not in leader.membership.settings
        return is_idle and len(record.voters) == size and all(map(self._has_disk, record.voters))
