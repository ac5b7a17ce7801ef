"""One machine: its clock, its disk, and the member that runs on it as long as nothing ends it.

A :class:`Process` is one life of the member. It is what ``node.shell.runner`` is in production: a loop, a clock and two
executors for blocking work, here all virtual. When it ends, by a crash or by itself, nothing of it has an effect any
more; the disk then keeps what it had synced, and of the rest what chance leaves.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol, TypeVar

from kvserver.config import Config
from kvserver.errors import MemberFencedError, StartupError
from kvserver.node.core.persistence import LogWrite
from kvserver.node.core.transport import Transport
from kvserver.node.service import NodeService
from kvserver.node.shell.driver import Measurements, result_or_error
from kvserver.node.start.bootstrap import ClusterView
from kvserver.raft import EntryType, HardState
from kvserver.storage import StorageFailedError
from tests.campaigns.sim.world import Event, World
from tests.kvserver.raft.invariants import InvariantBrokenError
from tests.kvserver.raft.simulation import Disk
from tests.support.member import CheckedDriver, make_member
from tests.support.simfs import Loss, PowerLossError, SimFileSystem

log = logging.getLogger(__name__)

T = TypeVar("T")


class HostClock:
    """A monotonic clock that may run too fast or too slow, and jump ahead."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._since = 0.0
        self._then = world.rng.uniform(0, 1000)
        self.rate = 1.0

    def monotonic(self) -> float:
        """Return the time on this machine."""
        return self._then + (self._world.now - self._since) * self.rate

    def change(self, *, rate: float | None = None, jump: float = 0.0) -> None:
        """Let it run at another rate from now on, or jump ahead."""
        self._then = self.monotonic() + jump
        self._since = self._world.now
        self.rate = self.rate if rate is None else rate


class SimExecutor:
    """One thread for blocking work, on virtual time."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._waiting: deque[tuple[Callable[[], object], Callable[[object], None]]] = deque()
        self.undone: Callable[[], object] | None = None
        """The work that a crash now would interrupt."""
        self._busy = False

    @property
    def is_quick(self) -> bool:
        """Whether the driver may do this piece at once; see ``driver.SerialExecutor``."""
        return self._process.host.world.chance(0.5)

    def do(self, work: Callable[[], T]) -> T:
        """Do some work at once; see ``driver.SerialExecutor``."""
        result = result_or_error(work)
        self._process.worked(self, result)
        if isinstance(result, Exception):
            raise result
        return result

    def submit(self, work: Callable[[], T], done: Callable[[T | Exception], None]) -> None:
        """Do some work; see ``driver.SerialExecutor``."""
        self._waiting.append((work, done))  # type: ignore[arg-type]
        if not self._busy:
            self._next()

    def _next(self) -> None:
        self._busy = bool(self._waiting)
        if not self._waiting:
            return
        work, done = self._waiting.popleft()
        process = self._process
        seconds = process.host.disk_seconds()
        self.undone = work
        # Either do the work now and report it late, or do both late.
        if process.host.world.chance(0.5):
            result = self._carry_out()
            process.call_after(seconds, lambda: self._end(done, result))
        else:
            process.call_after(seconds, lambda: self._end(done, self._carry_out()))

    def _carry_out(self) -> object:
        work, self.undone = self.undone, None
        assert work is not None
        result = result_or_error(work)
        self._process.worked(self, result)
        return result

    def _end(self, done: Callable[[object], None], result: object) -> None:
        self._next()
        done(result)


class SimDriver(CheckedDriver):
    """The driver, telling what it writes."""

    writing: LogWrite

    def _write(self, write: LogWrite) -> None:
        self.writing = write
        super()._write(write)


class Process:
    """One life of a member: the loop, clock and threads that its driver is given."""

    def __init__(self, host: Host, transport: Callable[[Process], Transport], make_driver: type[SimDriver]) -> None:
        self.host = host
        self.alive = True
        self.log_executor = SimExecutor(self)
        self.snapshot_executor = SimExecutor(self)
        self.monotonic = host.clock.monotonic
        self._world = host.world
        self._at_end: dict[int, Callable[[], None]] = {}
        self._joined = 0
        self._pause_end: Event | None = None
        """None unless the process stands still."""
        self._held: list[Callable[[], object]] = []
        """What waits for that, in order."""
        driver = make_member(
            host.config,
            host.fs,
            view=host.view,
            rng=host.world.rng,
            loop=self,
            clock=self,
            log_executor=self.log_executor,
            snapshot_executor=self.snapshot_executor,
            measurements=Measurements(),
            transport=transport(self),
            make_driver=make_driver,
            after_turn=self._after_turn,
        )
        self.driver = driver
        self.engine = driver.engine
        self.service = NodeService(
            driver.engine, clock=self, rng=host.world.rng, request_bytes_max=1 << 20, txn_operations_max=128
        )

    def at_end(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call back when the process ends, as a broken connection tells it; answers how to take that back."""
        self._joined += 1
        number = self._joined
        self._at_end[number] = callback
        return lambda: self._at_end.pop(number, None) and None

    def end(self) -> None:
        """End it; nothing that it began has an effect any more."""
        self.alive = False
        for callback in self._at_end.values():
            self._world.after(0.01, callback)

    # -- the loop -------------------------------------------------------------------------------------------------

    def call_soon(self, callback: Callable[[], object]) -> Event:
        """Call back in the next pass."""
        return self._world.after(0.0, partial(self.run, callback))

    def call_later(self, delay: float, callback: Callable[[], object]) -> Event:
        """Call back after a time by this machine's clock."""
        return self._world.after(delay / self.host.clock.rate, partial(self.run, callback))

    def call_after(self, seconds: float, callback: Callable[[], object]) -> Event:
        """Call back after a time that no clock of this machine has a part in."""
        return self._world.after(seconds, partial(self.run, callback))

    def run(self, callback: Callable[[], object]) -> None:
        """Do something in the process: now, or when it goes on, or never if it has ended."""
        if not self.alive:
            return
        if self._pause_end is not None:
            self._held.append(callback)
            return
        callback()
        self.host.observer.stepped(self.host)

    def pause(self, seconds: float) -> None:
        """Stand still from now on for some time, or until :meth:`go_on`."""
        if self._pause_end is not None:
            self._pause_end.cancel()
        self._pause_end = self._world.after(seconds, self.go_on)

    def go_on(self) -> None:
        """End a pause, if there is one: all that waited for it happens now, before anything else."""
        if self._pause_end is not None:
            self._pause_end.cancel()
            self._pause_end = None
        held, self._held = self._held, []
        for callback in held:
            self.run(callback)

    def _after_turn(self) -> None:
        if self.alive and self.driver.failure is not None:
            if isinstance(self.driver.failure, MemberFencedError):
                if not self.host.is_copy:
                    self._world.violation = InvariantBrokenError(f"{self.host.name} is fenced: {self.driver.failure}")
            elif self.driver.fault is not None and not isinstance(self.driver.fault, StorageFailedError):
                # The failure was not caused by a disk fault, so it is a bug.
                self._world.violation = self.driver.fault
            # Check the member's last step, because a leader may have committed entries and notified others. Skip that
            # if a write is unfinished: the member has then applied entries ahead of its disk, but has not exposed them.
            if not self.driver._begun:
                self.host.observer.stepped(self.host)
            self.host.stop("failed")
            self.host.observer.failed(self.host, self.driver.failure)

    def worked(self, executor: SimExecutor, result: object) -> None:
        """Learn what became of blocking work."""
        if executor is self.log_executor:
            if isinstance(result, Exception):
                self.host.unsure = self.driver.writing
            else:
                self.host.durable(self.driver.writing)


class Observer(Protocol):
    """Who watches over the members."""

    def started(self, host: Host) -> None:
        """Learn that a member has read its disk, before it does anything."""

    def stepped(self, host: Host) -> None:
        """Learn that a member did something."""

    def failed(self, host: Host, failure: Exception) -> None:
        """Learn that a member ended by itself."""


class Host:
    """A machine.

    Args:
        world: time and chance.
        config: the member's configuration.
        transport: makes the member's way to the others.
        observer: told of the member's steps.
        make_driver: the driver, which a test may replace by one with a bug.
        view: the running cluster that the member joins, if it does not found one.
    """

    is_copy = False
    """Whether its disk was rolled back or cloned."""

    def __init__(
        self,
        world: World,
        config: Config,
        member_id: int,
        transport: Callable[[Process], Transport],
        observer: Observer,
        make_driver: type[SimDriver] = SimDriver,
        view: ClusterView | None = None,
    ) -> None:
        self.world = world
        self.view = view
        self.config = config
        self.name = config.name
        self.member_id = member_id
        self.clock = HostClock(world)
        self.fs = SimFileSystem()
        self.process: Process | None = None
        self.disk_slowness = 1.0
        self.disk = Disk()
        """What was reported durable."""
        self.unsure: LogWrite | None = None
        """The last write, if it failed or was interrupted: the disk may have all of it, a part or nothing."""
        self.applied = 0
        """The applied index that was last looked at."""
        self.observer = observer
        self.on_several_changes: Callable[[], None] = lambda: None
        """Called when a write with several membership changes has become durable."""
        self._transport = transport
        self._make_driver = make_driver

    @property
    def leads(self) -> bool:
        """Whether the member thinks that it leads."""
        return self.process is not None and self.process.engine.is_leader

    def has_removed(self, member_id: int) -> bool:
        """Whether the member knows that another one was removed."""
        return self.process is not None and self.process.engine.machine.membership.is_removed(member_id)

    def disk_seconds(self) -> float:
        """How long the next blocking work takes."""
        return self.world.between(0.0002, 0.02) * self.disk_slowness

    def start(self) -> None:
        """Start the member.

        Raises:
            StartupError: its disk does not let it.
        """
        if self.process is not None:
            return
        try:
            self.process = Process(self, self._transport, self._make_driver)
        except StartupError as error:
            self.world.note("refuses to start", self.name, type(error).__name__)
            self.fs.restart()
            raise
        raft = self.process.engine.raft
        self.world.note("start", self.name, raft.term, raft.log.last)
        self._compare_disk()
        self.observer.started(self)
        self.process.driver.start()

    def durable(self, write: LogWrite) -> None:
        """Note that a write is on the disk."""
        ready = write.ready
        if ready is None:
            return
        if ready.snapshot is not None:
            self.disk.install_snapshot(ready.snapshot)
        if ready.entries:
            self.disk.write_entries(ready.entries)
        if ready.hard_state is not None:
            self.disk.hard_state = ready.hard_state
        if sum(entry.type == EntryType.CONF_CHANGE for entry in ready.entries) > 1:
            self.on_several_changes()

    def stop(self, why: str) -> None:
        """End the process; what it wrote is still there, synced or not."""
        if self.process is None:
            return
        self.world.note(why, self.name)
        self.process.end()
        self.process = None
        self.fs.restart()

    def crash(self, loss: Loss | None) -> None:
        """Kill the process in the middle of whatever it does.

        Args:
            loss: what of the unsynced writes goes with the power; None if it is the process alone that dies.
        """
        process = self.process
        if process is None:
            return
        rng = self.world.rng
        if process.log_executor.undone is not None:
            self.unsure = process.driver.writing
        for executor in (process.log_executor, process.snapshot_executor):
            if executor.undone is not None and rng.random() < 0.7:
                self.fs.crash_at(rng.randint(1, 6))
                try:
                    result_or_error(executor.undone)
                except PowerLossError:
                    pass
                self.fs.crash_at(None)
        self.stop("kill" if loss is None else "power loss")
        if loss is not None:
            self.fs.power_loss(loss, rng)

    def _compare_disk(self) -> None:
        """Demand that a started member found what was reported durable; go by what it found from now on.

        Raises:
            InvariantBrokenError: it lacks something.
        """
        assert self.process is not None
        raft = self.process.engine.raft
        log = raft.log
        disk = self.disk
        state = disk.hard_state
        if raft.term < state.term or (raft.term == state.term and state.vote not in (0, raft.vote)):
            raise InvariantBrokenError(f"{self.name} promised {state} and finds term {raft.term}, vote {raft.vote}")
        unsure, self.unsure = self.unsure, None
        received = None if unsure is None or unsure.ready is None else unsure.ready.snapshot
        if received is not None and log.offset >= received.index:
            # The interrupted write did persist the WAL record that makes the received snapshot valid.
            disk.install_snapshot(received)
        elif unsure is not None and unsure.ready is not None and log.offset > disk.last():
            # The interrupted write did persist its entries and their commit index, so the restart has already applied
            # them and dropped them from memory.
            arrived = [entry for entry in unsure.ready.entries if entry.index <= log.offset]
            if arrived:
                disk.write_entries(arrived)
        certain = disk.last()
        # Entries that the interrupted write was about to overwrite may be gone.
        if unsure is not None and unsure.first_entry_index:
            certain = min(certain, unsure.first_entry_index - 1)
        if log.offset > disk.last():
            raise InvariantBrokenError(f"{self.name} had entries up to {disk.last()} and starts from {log.offset}")
        lost = [index for index in range(log.offset + 1, certain + 1) if not disk.holds(index, log.term(index))]
        if lost or log.last < certain:
            raise InvariantBrokenError(f"{self.name} had {certain} durable entries and lost {lost or log.last}")
        disk.hard_state = HardState(raft.term, raft.vote, raft.commit_index)
        del disk.entries[max(0, log.last - disk.snapshot.index) :]
        if log.entries and log.offset >= disk.snapshot.index:
            disk.write_entries(list(log.entries))
