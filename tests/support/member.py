"""A member without asyncio: the real driver, engine, log and snapshots on a simulated disk.

:func:`make_member` puts one together for any loop, clock and executors. :class:`Member` gives it a loop and a disk that
stand still, so that a test says what happens next: take a turn, finish the write under way, save a piece of a snapshot,
tick. The same seed gives the same run, operation by operation of the disk.

Three kinds of tests build on this. ``tests.kvserver.node.shell`` adds clients and a look into the log,
``tests.campaigns.faults.member`` a model of what a member must hold after a crash, and ``tests.campaigns.sim.host`` a
machine with virtual time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from random import Random
from typing import TypeVar
from unittest import mock

from kvserver.config import Config
from kvserver.node.core.settings import EngineSettings
from kvserver.node.core.transport import Transport
from kvserver.node.shell.driver import Driver, Loop, Measurements, SerialExecutor, result_or_error
from kvserver.node.start import assembly, data_dir, wal_pairing
from kvserver.node.start.bootstrap import ClusterView
from kvserver.raft import InvariantError
from kvserver.storage import Wal, WalOptions
from kvserver.system.runtime import Clock, Rng
from tests.support.simfs import SimFileSystem

AnyDriver = TypeVar("AnyDriver", bound=Driver)
T = TypeVar("T")

OPTIONS = WalOptions(segment_bytes=4096, zero_ahead_bytes=512)
STEPS_MAX = 10_000


class _SmallLog:
    """``Wal`` with segments so small that a short run rolls over and releases some."""

    exists = staticmethod(Wal.exists)

    @staticmethod
    def create(fs: SimFileSystem, directory: str, metadata: bytes, options: WalOptions) -> Wal:
        return Wal.create(fs, directory, metadata, OPTIONS)

    @staticmethod
    def open(fs: SimFileSystem, directory: str, options: WalOptions) -> Wal:
        return Wal.open(fs, directory, OPTIONS)


class CheckedDriver(Driver):
    """The driver, with a check after each turn that nothing was left to do, and the error that ended it."""

    fault: Exception | None = None

    def turn(self) -> None:
        super().turn()
        if not (self.is_stopping or self.engine.turn_wanted) and self.engine.ready() is not None:
            self._fail(InvariantError("there was something to do, and the engine wanted no turn"))

    def _fail(self, error: Exception) -> None:
        self.fault = self.fault or error
        super()._fail(error)


def make_member(
    config: Config,
    fs: SimFileSystem,
    *,
    view: ClusterView | None = None,
    rng: Rng,
    loop: Loop,
    clock: Clock,
    log_executor: SerialExecutor,
    snapshot_executor: SerialExecutor,
    measurements: Measurements,
    transport: Transport | None = None,
    make_driver: type[AnyDriver],
    after_turn: Callable[[], None] = lambda: None,
    settings: EngineSettings | None = None,
) -> AnyDriver:
    """Assemble a member from its disk; its driver waits to be started.

    Args:
        settings: takes the place of what follows from ``config``.

    Raises:
        StartupError: the disk does not let it start.
    """
    with ExitStack() as patches:
        patches.enter_context(mock.patch.object(data_dir, "Wal", _SmallLog))
        # Replace the random token with a constant, so that runs are reproducible.
        patches.enter_context(mock.patch.object(wal_pairing, "token_hex", lambda size: "00" * size))
        if settings is not None:
            patches.enter_context(mock.patch.object(assembly, "EngineSettings", return_value=settings))
        parts = assembly.assemble(config, fs, rng, view)
    driver = make_driver(
        parts.engine,
        parts.data_dir.wal,
        parts.data_dir.snapshotter,
        segment_positions=parts.data_dir.segment_positions,
        loop=loop,
        clock=clock,
        log_executor=log_executor,
        snapshot_executor=snapshot_executor,
        measurements=measurements,
        tick_seconds=config.heartbeat_interval / 1000,
        slow_apply_seconds=config.warning_apply_duration,
        work_slice_seconds=0,
        after_turn=after_turn,
    )
    if transport is not None:
        driver.engine.transport = transport
    return driver


class _HandLoop:
    """A loop whose passes are taken by hand; keeps what wants to be called."""

    def __init__(self) -> None:
        self.callbacks: list[Callable[[], object]] = []

    def call_soon(self, callback: Callable[[], object]) -> _HandLoop:
        self.callbacks.append(callback)
        return self

    def call_later(self, delay: float, callback: Callable[[], object]) -> _HandLoop:
        # Timers never fire, because the test advances ticks in a separate step.
        return self

    def cancel(self) -> None:
        pass

    def take(self, callback: Callable[[], object]) -> bool:
        """Call back if that was wished."""
        if callback not in self.callbacks:
            return False
        self.callbacks.remove(callback)
        callback()
        return True


class _ManualExecutor:
    """Blocking work that is done by hand, one piece a step; some of what may be done at once is."""

    def __init__(self, rng: Random, quick: float) -> None:
        self._rng = rng
        self._quick = quick
        self._work: deque[Callable[[], None]] = deque()

    def submit(self, work: Callable[[], T], done: Callable[[T | Exception], None]) -> None:
        self._work.append(lambda: done(result_or_error(work)))

    @property
    def is_quick(self) -> bool:
        return self._rng.random() < self._quick

    def do(self, work: Callable[[], T]) -> T:
        return work()

    def step(self) -> bool:
        """Do the next piece; False when there is none."""
        if not self._work:
            return False
        self._work.popleft()()
        return True


class Member:
    """One member that is driven by hand.

    Args:
        fs: its disk.
        config: its configuration.
        seed: of all that is left to chance.
        quick: how likely a lone write is done at once.
        make_driver: the driver, which a test may replace by one with a bug.
        transport: the way to other members, if there are any.
        settings: takes the place of what follows from ``config``.
        started: whether to start it.

    Raises:
        StartupError: the disk does not let it start.
    """

    def __init__(
        self,
        fs: SimFileSystem,
        config: Config,
        *,
        seed: int = 0,
        quick: float = 0.0,
        make_driver: type[Driver] = CheckedDriver,
        transport: Transport | None = None,
        settings: EngineSettings | None = None,
        started: bool = True,
    ) -> None:
        self.fs = fs
        self.now = 0.0
        self._loop = _HandLoop()
        self._log_executor = _ManualExecutor(Random(seed), quick)
        self._snapshot_executor = _ManualExecutor(Random(seed), quick)
        self._measurements = Measurements()
        self.driver = make_member(
            config,
            fs,
            rng=Random(seed),
            loop=self._loop,
            clock=self,
            log_executor=self._log_executor,
            snapshot_executor=self._snapshot_executor,
            measurements=self._measurements,
            make_driver=make_driver,
            transport=transport,
            settings=settings,
        )
        self.engine = self.driver.engine
        self.machine = self.engine.machine
        self.raft = self.engine.raft
        if started:
            self.driver.start()

    def monotonic(self) -> float:
        """Return the member's time."""
        return self.now

    def turn(self) -> bool:
        """Take a turn; False when none was wanted."""
        return self._loop.take(self.driver.turn)

    def work(self) -> bool:
        """Do a slice of long work; False when there is none."""
        return self._loop.take(self.driver.work)

    def finish_write(self) -> bool:
        """Carry out the write of the log that is under way; False when there is none."""
        return self._log_executor.step()

    def save_chunk(self) -> bool:
        """Do the next piece of the snapshot under way, or remove old files; False when there is nothing."""
        return self._snapshot_executor.step()

    def tick(self) -> None:
        """Let a tick of a tenth of a second pass."""
        self.now += 0.1
        self.driver.tick()

    def settle(self) -> None:
        """Take steps until nothing is left to do."""
        for _ in range(STEPS_MAX):
            if not (self.turn() or self.finish_write() or self.save_chunk() or self.work()):
                return
        raise AssertionError("the member does not come to rest")
