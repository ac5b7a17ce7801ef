"""What goes wrong, and when: faults of each kind strike at random times, as often as the options say, and end again."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvserver import limits
from kvserver.errors import StartupError
from tests.support.simfs import Fault, Loss

if TYPE_CHECKING:
    from tests.campaigns.sim.cluster import Cluster
    from tests.campaigns.sim.host import Host


class FaultInjector:
    """The faults of one run."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._over = False
        self.jumps: list[float] = []
        """When clocks jumped ahead."""
        self.rate_max = 1.0
        """The fastest clock."""
        self._flipped: dict[str, tuple[str, int, int]] = {}
        options = cluster.options
        for rate, strike in (
            (options.kills, self.kill),
            (options.power_losses, self.power_loss),
            (options.blackouts, self.blackout),
            (options.pauses, self.pause),
            (options.partitions, self.partition),
            (options.slow_disks, self.slow_disk),
            (options.disk_errors, self.disk_error),
            (options.full_disks, self.full_disk),
            (options.flips, self.flip),
            (options.rollbacks, self.roll_back),
            (options.clones, cluster.copies.clone),
            (options.clock_rates, self.clock_rate),
            (options.clock_jumps, self.clock_jump),
            (options.compactions, cluster.operator.compact),
            (options.snapshots, cluster.operator.snapshot),
            (options.transfers, cluster.operator.transfer),
            (options.memberships, cluster.operator.replace),
            (options.sizes, cluster.operator.resize),
            (options.double_resizes, self.resize_during_pause),
            (options.backlogs, self.backlog),
        ):
            if rate:
                self._again(rate, strike)

    def _again(self, rate: float, strike: Callable[[], None]) -> None:
        """Let something happen ``rate`` times a minute."""

        def act() -> None:
            if not self._over:
                strike()
                self._again(rate, strike)

        self._world.after(self._world.rng.expovariate(rate / 60), act)

    def _for_a_while(self, seconds: float, end: Callable[[], None]) -> None:
        self._world.after(self._world.between(0.05, seconds), lambda: None if self._over else end())

    def _any(self) -> Host:
        return self._world.rng.choice(self._cluster.hosts)

    # -- members --------------------------------------------------------------------------------------------------

    def kill(self) -> None:
        """Kill a process; what it wrote stays."""
        self._down(self._any(), None)

    def power_loss(self) -> None:
        """Turn a machine off; what was not synced may go, wholly or in part."""
        self._down(self._any(), self._world.rng.choice(list(Loss)))

    def blackout(self) -> None:
        """Turn all machines off at once."""
        for host in self._cluster.hosts:
            self._down(host, self._world.rng.choice(list(Loss)))

    def _down(self, host: Host, loss: Loss | None) -> None:
        if host.process is not None:
            host.crash(loss)
            self._for_a_while(8, lambda: self._up(host))

    def _up(self, host: Host) -> None:
        """Start a member; if its disk does not let it, repair that and try again."""
        if host.process is not None or host not in self._cluster.hosts:
            return
        try:
            host.start()
        except StartupError:
            self._repair(host)
            self._for_a_while(3, lambda: self._up(host))
        else:
            # The member started despite any flipped bit, so that bit needs no repair.
            self._flipped.pop(host.name, None)

    def _repair(self, host: Host) -> None:
        """Give a disk space and good sectors, and the bit back that it lost."""
        host.fs.heal()
        path, byte, bit = self._flipped.pop(host.name, ("", 0, 0))
        files = host.fs.image().files
        # The member renamed the corrupt snapshot. Restore its name, because it may be the only snapshot.
        if f"{path}.broken" in files:
            host.fs.rename(f"{path}.broken", path)
            host.fs.fsync_dir(path.rpartition("/")[0])
        if path in host.fs.image().files:
            host.fs.flip(path, byte, bit)

    def ended(self, host: Host) -> None:
        """Learn that a member ended by itself: somebody looks after it."""
        host.fs.heal()
        self._for_a_while(5, lambda: self._up(host))

    def pause(self) -> None:
        """Let a process stand still, for longer than an election timeout perhaps."""
        host = self._any()
        if host.process is not None:
            seconds = self._world.between(0.1, 8)
            self._world.note("pause", host.name, seconds)
            host.process.pause(seconds)

    def backlog(self) -> None:
        """Let a member report a backlog of TLS handshakes for a while, which may delay the expiry of leases."""
        host = self._any()
        until = self._world.now + self._world.between(0.1, 20)
        self._world.note("backlog", host.name, until)

        def report() -> None:
            if host.process is not None:
                host.process.run(host.process.engine.backlog_reporter.report)
            if self._world.now < until and not self._over:
                self._world.after(limits.TLS_BACKLOG_SECONDS, report)

        report()

    def resize_during_pause(self) -> None:
        """Change two members while one is paused, so that it receives the changes together."""
        if not self._cluster.operator.is_busy:
            self.pause()
            self._cluster.operator.resize_by_two()

    def wrote_several_changes(self, host: Host) -> None:
        """Perhaps cut a member's power before it can store that the membership changes it just wrote are committed."""

        def strike() -> None:
            if not self._over:
                self._world.note("crash after changes", host.name)
                self._down(host, self._world.rng.choice(list(Loss)))

        if self._cluster.options.double_resizes and self._world.chance(0.5):
            self._world.after(0, strike)

    # -- links ----------------------------------------------------------------------------------------------------

    def partition(self) -> None:
        """Cut links: halves, one member, a ring, a bridge, one direction, some links."""
        rng = self._world.rng
        ids = [host.member_id for host in self._cluster.hosts]
        rng.shuffle(ids)
        leader = next((host.member_id for host in self._cluster.hosts if host.leads), 0)
        # Most kinds of partition single out the first member in the list, so often put the leader there.
        if leader and rng.random() < 0.5:
            ids.remove(leader)
            ids.insert(0, leader)
        size = len(ids)
        pairs = {(a, b) for a in range(size) for b in range(size) if a != b}
        kinds: dict[str, Callable[[int, int], bool]] = {
            "halves": lambda a, b: (a < size // 2) != (b < size // 2),
            "one cut off": lambda a, b: 0 in (a, b),
            "ring": lambda a, b: (a - b) % size not in (1, size - 1),
            "bridge": lambda a, b: 0 not in (a, b) and (a <= size // 2) != (b <= size // 2),
            "one way": lambda a, b: a == 0,
            "not heard": lambda a, b: b == 0,
            "some links": lambda a, b: (a * 7 + b * 3) % 5 < 2,
        }
        kind = rng.choice(list(kinds))
        cut = {(ids[a], ids[b]) for a, b in pairs if kinds[kind](a, b)}
        network = self._cluster.network
        network.cut = cut
        self._world.note("partition", kind, len(cut))

        def heal() -> None:
            if network.cut is cut:
                network.cut = set()
                self._world.note("link up")

        self._for_a_while(15, heal)

    # -- disks ----------------------------------------------------------------------------------------------------

    def slow_disk(self) -> None:
        """Let a disk take up to seconds for a write."""
        host = self._any()
        host.disk_slowness = self._world.rng.choice((10, 100, 400))
        self._world.note("slow disk", host.name, host.disk_slowness)
        self._for_a_while(10, lambda: setattr(host, "disk_slowness", 1.0))

    def disk_error(self) -> None:
        """Let a disk fail from now on."""
        self._fail_disk(errno.EIO, "disk error")

    def full_disk(self) -> None:
        """Let a disk have no space from now on."""
        self._fail_disk(errno.ENOSPC, "full disk")

    def _fail_disk(self, error: int, name: str) -> None:
        host = self._any()
        outcome = self._world.rng.choice(("lost", "cached", "durable"))
        host.fs.inject(Fault(self._world.rng.randint(1, 20), error, sticky=True, outcome=outcome))
        self._world.note(name, host.name, outcome)

    def flip(self) -> None:
        """Turn one bit over on a disk whose member is down: it must notice, or not need it."""
        if self._flipped:
            return
        if all(host.process is not None for host in self._cluster.hosts):
            self.kill()
        down = [host for host in self._cluster.hosts if host.process is None]
        rng = self._world.rng
        host = rng.choice(down)
        files = {path: content for path, content in host.fs.image().files.items() if content}
        if files:
            path = rng.choice(sorted(files))
            flipped = (path, rng.randrange(len(files[path].rstrip(b"\0")) or 1), rng.randrange(8))
            host.fs.flip(*flipped)
            self._flipped[host.name] = flipped
            self._world.note("flip", host.name, *flipped)

    def roll_back(self) -> None:
        """Start a machine from an earlier image of its disk; the disk itself is put back later."""
        self._cluster.copies.roll_back(lambda host: None if self._over else self._down(host, None))

    # -- clocks ---------------------------------------------------------------------------------------------------

    def clock_rate(self) -> None:
        """Let a clock run at half to double speed."""
        host = self._any()
        rate = self._world.rng.choice((0.5, 0.8, 1.0, 1.25, 2.0))
        self.rate_max = max(self.rate_max, rate)
        self._world.note("clock rate", host.name, rate)
        host.clock.change(rate=rate)

    def clock_jump(self) -> None:
        """Let a clock jump ahead."""
        host = self._any()
        seconds = self._world.between(0.1, 10)
        self.jumps.append(self._world.now)
        self._world.note("clock jump", host.name, seconds)
        host.clock.change(jump=seconds)

    # -- ending the faults ----------------------------------------------------------------------------------------

    def calm(self) -> None:
        """End all faults for good, and start what is down."""
        self._over = True
        self._cluster.network.cut = set()
        for host in self._cluster.hosts:
            host.disk_slowness = 1.0
            host.clock.change(rate=1.0)
            if host.process is None:
                self._repair(host)
                host.start()
            else:
                host.fs.heal()
                host.process.go_on()
