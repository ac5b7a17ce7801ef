"""Drives an engine: carries out its orders on a loop, a clock, a log and a disk that are given as arguments.

This is the order in which things happen to a member. ``runner`` gives the driver asyncio, threads and the machine's
clock; the simulation gives it virtual ones, and so tries this very order. A turn::

    while the engine wants a turn:
        begin the log write that it orders (the log lane does one at a time)
        begin the snapshot that it orders
        apply what is committed, tell of it and answer
    when the write is durable: tell the engine, take the next turn

A small write on a quick disk is done at once, on the loop: handing it to a thread and back would take longer, and what
comes in meanwhile would go into writes of its own. A member without others goes one step further. Entries that it
writes are committed as soon as they are durable, so the member applies them while the disk works, and waits for the
disk before anybody is told: from outside, nothing has happened until then. This holds for entries only. A member that
was removed and does not know it yet may still ask for votes or send entries, so what is promised is durable before the
answer leaves; and the commit of a membership change is durable before the change is in force.

Blocking work never runs here but in a :class:`Lane`; its completion comes back as a callback on the loop. A failed
write is final: nothing is acknowledged any more and the member has to end. The driver is also what the network calls:
it implements ``transport.Receiver``.

What must not live here: asyncio, threads, clocks, sockets.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, TypeVar

from kvserver import limits
from kvserver.errors import KvError, MemberFencedError, MemberRemovedError, StartupError
from kvserver.metrics import APPLY_SECONDS, TRANSFER_SECONDS, Histogram
from kvserver.node.core.engine import Engine
from kvserver.node.core.persistence import LogWrite, SnapshotOrder
from kvserver.node.core.transport import Done
from kvserver.node.shell.stalls import NOTABLE_SECONDS, Delays, note_slice
from kvserver.raft import Acknowledged, Message, RolledBackError, Snapshot
from kvserver.storage import Position, SnapshotInfo, Snapshotter, StorageFailedError, Wal
from kvserver.storage.snapshot import SnapshotWriter
from kvserver.system.runtime import Clock

log = logging.getLogger(__name__)

T = TypeVar("T")

BATCH_BOUNDS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096)


class Timer(Protocol):
    """Something that will happen, unless it is cancelled."""

    def cancel(self) -> None:
        """Let it not happen."""
        ...


class Loop(Protocol):
    """What turns are scheduled on; asyncio's loop is one."""

    def call_soon(self, callback: Callable[[], object], /) -> Timer:
        """Call back in the next pass."""
        ...

    def call_later(self, delay: float, callback: Callable[[], object], /) -> Timer:
        """Call back after ``delay`` seconds."""
        ...


class Lane(Protocol):
    """Does blocking work beside the loop, one piece at a time, in order."""

    def submit(self, work: Callable[[], T], done: Callable[[T | Exception], None]) -> None:
        """Do some work.

        Args:
            work: what to do.
            done: called on the loop with the outcome, or what was raised.
        """
        ...

    @property
    def is_quick(self) -> bool:
        """Whether work ended so fast lately that it may as well be done on the loop, when nothing else waits."""
        ...

    def do(self, work: Callable[[], T]) -> T:
        """Do some work at once, on the loop; raises what it raises. Only while nothing submitted is under way."""
        ...


def result_or_error(work: Callable[[], T]) -> T | Exception:
    """Do a lane's work; return what it returned or raised."""
    try:
        return work()
    except Exception as error:
        return error


def _timed(clock: Clock, seconds: Histogram, work: Callable[[], T]) -> T:
    """Do some work, and count how long it took if it succeeds."""
    started = clock.monotonic()
    result = work()
    seconds.observe(clock.monotonic() - started)
    return result


class Measurements:
    """What is measured while a member runs: log writes, their batches, snapshots, and applies that took too long."""

    def __init__(self) -> None:
        self.fsync_seconds = Histogram()
        self.apply_seconds = Histogram(APPLY_SECONDS)
        self.batch_entries = Histogram(BATCH_BOUNDS)
        self.snapshot_seconds = Histogram()
        self.snapshot_fsync_seconds = Histogram()
        self.received_seconds = Histogram(TRANSFER_SECONDS)
        self.received_fsync_seconds = Histogram()
        self.delays = Delays()
        self.wal_bytes = 0
        self.slow_applies = 0
        self.late_heartbeats = 0


class Driver:
    """Drives one engine.

    Args:
        engine: what to drive.
        wal: its log, replayed.
        snapshotter: its snapshots.
        segment_positions: the first entry's index and the position of each log segment.
        loop: schedules turns and ticks.
        clock: monotonic time.
        log_lane: writes the log.
        snapshot_lane: writes snapshots and removes old files.
        measurements: gets what is measured.
        tick_seconds: the engine's tick.
        slow_apply_seconds: applying for longer than this is worth a warning.
        work_slice_seconds: long work holds the loop no longer than this, or than one slice of it.
        reach: told of each named crash point.
        flush: called when answers were given, to send them.
        take_in: called before a turn and before a slice of long work, to take in the requests that are there already.
        after_turn: called whenever something may have changed for those who watch the driver, or wait to be sent.
    """

    def __init__(
        self,
        engine: Engine,
        wal: Wal,
        snapshotter: Snapshotter,
        *,
        segment_positions: list[tuple[int, Position]],
        loop: Loop,
        clock: Clock,
        log_lane: Lane,
        snapshot_lane: Lane,
        measurements: Measurements,
        tick_seconds: float,
        slow_apply_seconds: float,
        work_slice_seconds: float = limits.WORK_SLICE_SECONDS,
        reach: Callable[[str], None] = lambda name: None,
        after_turn: Callable[[], None] = lambda: None,
        flush: Callable[[], None] = lambda: None,
        take_in: Callable[[], None] = lambda: None,
    ) -> None:
        self.engine = engine
        engine.on_turn_wanted = self.wake
        engine.machine.before_telling = self._finish
        self.failure: StartupError | None = None
        """Why the member had to stop by itself."""
        self._wal = wal
        self._snapshotter = snapshotter
        self._loop = loop
        self._clock = clock
        self._log_lane = log_lane
        self._snapshot_lane = snapshot_lane
        self._measurements = measurements
        self._tick_seconds = tick_seconds
        self._slow_apply_seconds = slow_apply_seconds
        self._work_slice_seconds = work_slice_seconds
        self._reach = reach
        self._after_turn = after_turn
        self._flush = flush
        self._take_in = take_in
        self._ticker: Timer | None = None
        self._turn_scheduled = False
        self._work_scheduled = False
        self._stopping = False
        self._written_at = 0.0
        self._begun = False
        """Whether the disk is still at work on what the engine was told is persisted."""
        self._ticked_at = 0.0
        self._saving = False
        self._receiving: ReceivedSnapshot | None = None
        self._release_positions = segment_positions
        # Where the log after the newest snapshot begins. Without it, a member that restarts after each snapshot would
        # never release a segment.
        restored = engine.machine.restored_index
        self._snapshot_positions = [position for first, position in segment_positions if first <= restored][-1:]
        # Indexes of the newest snapshots that count: at first the one the member starts from, if there is one.
        self._snapshots = deque([restored], limits.SNAPSHOTS_KEPT)

    # -- life -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin to tick and to take turns."""
        self._ticked_at = self.engine.machine.now = self._clock.monotonic()
        self._ticker = self._loop.call_later(self._tick_seconds, self.tick)
        self.engine.start()

    def wake(self) -> None:
        """Schedule a turn: all that arrives in this pass of the loop is handled in one."""
        self._turn_scheduled = True
        self._loop.call_soon(self.turn)

    def stop(self) -> None:
        """Refuse new requests and take no more turns; the write under way ends, a snapshot is given up."""
        self._stopping = True
        self.engine.stop()
        if self._ticker is not None:
            self._ticker.cancel()

    @property
    def is_started(self) -> bool:
        """Whether it ticks."""
        return self._ticker is not None

    @property
    def is_idle(self) -> bool:
        """Whether neither the log nor a snapshot is being written."""
        return not self._saving and not self.engine.is_writing

    # -- turns ----------------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Carry out all that the engine orders now."""
        self._turn_scheduled = False
        self._take_in()
        if self.failure is None and not self._stopping:
            try:
                self._run_turn()
            except Exception as error:
                self._fail(error)
        self._after_turn()

    def _run_turn(self) -> None:
        engine = self.engine
        now = self._clock.monotonic
        # What is applied in this turn was asked for before it: a lease never gets less than its full time.
        engine.machine.now = now()
        while engine.turn_wanted:
            output = engine.ready()
            if output is None:
                continue
            if self._begun and (output.write is not None or output.snapshot is not None):
                self._finish()
            if output.snapshot is not None:
                self._save_snapshot(output.snapshot)
            if output.write is not None:
                self._write(output.write)
                if self._begun:
                    continue  # what it commits comes next
            self._reach("after_save_before_apply")
            started = now()
            engine.apply()
            seconds = now() - started
            self._measurements.apply_seconds.observe(seconds)
            if seconds > NOTABLE_SECONDS:
                self._measurements.delays.apply.append((started, started + seconds))
            if self._begun:
                self._finish()
            answers = engine.tell()
            for done, result in answers:
                try:
                    done(result)
                except Exception:
                    log.exception("an answer could not be given")
            if answers:
                self._flush()  # at once: a client reads its answer while the rest of the turn is done here
                self._reach("after_answers")
                if seconds > self._slow_apply_seconds:
                    self._measurements.slow_applies += 1
                    log.warning("applying %d requests took %.3f s", len(answers), seconds)
        if self._begun:
            self._finish()
        engine.end_turn()
        if engine.is_removed:
            self.end_removed()
        elif engine.has_work:
            self._schedule_work()

    def _schedule_work(self) -> None:
        if not self._work_scheduled:
            self._work_scheduled = True
            self._loop.call_soon(self.work)

    def work(self) -> None:
        """Do a slice of the engine's long work."""
        self._take_in()
        if self._turn_scheduled:
            self.turn()  # what came in during the last slice does not wait for this one as well
        self._work_scheduled = False
        if self.failure is not None or self._stopping:
            return
        delays = self._measurements.delays
        spans = delays.apply if self.engine.is_amid_entry else delays.scan
        started = self._clock.monotonic()
        until = started + self._work_slice_seconds
        try:
            while more := self.engine.work():
                if (now := self._clock.monotonic()) >= until:
                    note_slice(spans, started, now)
                    break
        except Exception as error:
            self._fail(error)
        else:
            if more:
                self._schedule_work()
        self._after_turn()

    def tick(self) -> None:
        """Let one tick of the engine pass."""
        self._ticker = self._loop.call_later(self._tick_seconds, self.tick)
        now = self._clock.monotonic()
        late = now - self._ticked_at - self._tick_seconds
        self._ticked_at = now
        if late > self._tick_seconds and self.engine.is_leader:
            self._measurements.late_heartbeats += 1
            log.warning("heartbeats left %.3f s late: the disk is slow, or this machine is overloaded", late)
        try:
            self.engine.tick(now)
        except Exception as error:
            self._fail(error)

    # -- other members --------------------------------------------------------------------------------------------

    def step(self, messages: Sequence[Message]) -> None:
        """Take Raft messages of another member, and take a turn at once: the sender waits for its answer."""
        self._take(partial(self.engine.step, messages))

    def answer(self, member_id: int, kind: int, payload: bytes, done: Done) -> None:
        """Answer a call of another member."""
        self._take(partial(self.engine.answer, member_id, kind, payload, done))

    def unreachable(self, member_id: int) -> None:
        """Note that messages to a member were lost."""
        self.engine.unreachable(member_id)

    def gone(self, member_id: int) -> None:
        """Note that a member's process has ended."""
        self._take(partial(self.engine.gone, member_id))

    def acknowledged_by(self, member_id: int) -> Acknowledged:
        """Return what another member is known to have made durable."""
        return self.engine.raft.acknowledged_by(member_id)

    def check_acknowledged(self, member_id: int, known: Acknowledged) -> None:
        """End if this member lacks what another one has witnessed."""
        self._take(partial(self.engine.raft.check_acknowledged, member_id, known))

    def fence(self, reason: str) -> None:
        """End, and keep this log from ever being started again: it was rolled back or cloned."""
        if self.is_stopping:
            return
        log.error("this member is fenced: %s", reason)
        try:
            self._wal.set_fenced(True)
        except OSError as error:
            reason += f"; that could not be recorded ({error}), so do not start it again"
        self._end(MemberFencedError(reason))

    def receive_snapshot(self, message: Message) -> ReceivedSnapshot | None:
        """Begin to take a snapshot, one at a time."""
        busy = self._receiving is not None and self._receiving.is_open
        if busy or self.is_stopping or message.snapshot is None or not self.engine.wants_snapshot(message):
            return None
        self._receiving = ReceivedSnapshot(self._snapshotter, message.snapshot, self._clock, self._measurements)
        return self._receiving

    def install_snapshot(self, message: Message) -> None:
        """Install the snapshot that was received: it is durable."""
        snapshot = message.snapshot
        assert snapshot is not None
        self._reach("after_snapshot_received")
        info = SnapshotInfo(snapshot.index, snapshot.term, 0)
        self._take(partial(self.engine.install_snapshot, message, partial(self._snapshotter.open, info)))

    def _take(self, what: Callable[[], None]) -> None:
        """Give the engine something from outside, and take a turn at once unless one is coming or under way."""
        if self.is_stopping:
            return
        begun = self.engine.begin_turn()
        try:
            what()
        except Exception as error:
            self._fail(error)
        if begun:
            self.turn()

    # -- the log --------------------------------------------------------------------------------------------------

    def _write(self, write: LogWrite) -> None:
        """Begin a write of the log."""
        self._reach("before_save")
        ready = write.ready
        entries = 0 if ready is None else len(ready.entries)
        if entries:
            self._measurements.batch_entries.observe(entries)
        records = write.records
        if not records:
            self._written(write, None)
            return
        wal = self._wal
        lane = self._log_lane
        self._written_at = self._clock.monotonic()
        is_small = sum(len(payload) for _, payload in records) <= limits.INLINE_WRITE_BYTES_MAX
        # While an entry takes many steps, nobody is answered sooner if the loop waits for the disk.
        if self.engine.is_amid_entry or not is_small or not lane.is_quick:
            self._measurements.delays.writing_since = self._written_at
            lane.submit(partial(wal.write, records), partial(self._write_ended, write))
        elif self.engine.is_alone and ready and entries and len(records) == 1 and not ready.messages_after_persist:
            position = wal.begin(records)
            self._begun = True
            self._written(write, position)
        else:
            position = lane.do(partial(wal.write, records))
            self._measure_write()
            self._written(write, position)

    def _finish(self) -> None:
        """Wait until what was begun is durable, if anything was."""
        if not self._begun:
            return
        self._log_lane.do(self._wal.finish)
        self._begun = False
        self._measure_write()

    def _measure_write(self) -> None:
        measurements = self._measurements
        seconds = self._clock.monotonic() - self._written_at
        measurements.fsync_seconds.observe(seconds)
        if seconds > NOTABLE_SECONDS:
            measurements.delays.disk.append((self._written_at, self._written_at + seconds))
        measurements.wal_bytes = self._wal.bytes_written

    def _write_ended(self, write: LogWrite, outcome: Position | Exception) -> None:
        self._measurements.delays.writing_since = None
        if self.failure is not None:  # the member ended meanwhile, and its stop waits for this
            self.engine.write_failed()
            self._after_turn()
        elif isinstance(outcome, Exception):
            self._fail(outcome)
        else:
            self.engine.begin_turn()
            try:
                self._measure_write()
                self._written(write, outcome)
            except Exception as error:
                self._fail(error)
            self.turn()

    def _written(self, write: LogWrite, position: Position | None) -> None:
        """Note that a write is durable, or will be before anybody learns of it."""
        self._reach("after_save")
        if position is not None:
            if write.installed_index:
                self._restart_log(write.installed_index, position)
            if write.first_entry_index:
                self._note_position(write.first_entry_index, position)
            if write.marker_index:
                self._release_log(write.marker_index)
        self.engine.persisted(write)

    def _note_position(self, first_index: int, position: Position) -> None:
        """Remember one (index, position) for each segment: that tells which segments a snapshot makes needless."""
        positions = self._release_positions
        if not positions or positions[-1][1].segment != position.segment:
            positions.append((first_index, position))

    def _restart_log(self, snapshot_index: int, position: Position) -> None:
        """Drop the log before the snapshot of another member: what stands there does not count any more."""
        self._release_positions = [(snapshot_index + 1, position)]
        self._snapshot_positions = [position]
        self._release_before(snapshot_index, position)

    def _release_log(self, snapshot_index: int) -> None:
        """Drop what only the snapshots before the previous one needed, now that the newest counts."""
        if snapshot_index <= self._snapshots[-1]:
            return  # saved again with nothing new in it, or overtaken by another member's: the one before is needed yet
        needed = None
        for first_index, position in self._release_positions:
            if first_index <= snapshot_index + 1:
                needed = position
        oldest = None
        if needed is not None:
            self._snapshot_positions.append(needed)
            if len(self._snapshot_positions) > 1:
                oldest = self._snapshot_positions.pop(0)
                segment = oldest.segment
                self._release_positions = [item for item in self._release_positions if item[1].segment >= segment]
        self._release_before(snapshot_index, oldest)

    def _release_before(self, snapshot_index: int, position: Position | None) -> None:
        """Remove the snapshots and the log that nobody falls back on, now that one more snapshot counts."""
        self._snapshots.append(snapshot_index)
        # Newer ones stay, whether they count or not: another member's state may be on its way to count.
        oldest = self._snapshots[0]

        def release() -> None:
            self._snapshotter.prune(lambda info: info.index >= oldest)
            if position is not None:
                self._wal.release_before(position)

        # In the lane: unlinking large files takes tens of milliseconds.
        self._snapshot_lane.submit(release, self._released)

    def _released(self, outcome: Exception | None) -> None:
        if outcome is not None:
            log.warning("old log segments or snapshots could not be removed, they stay: %s", outcome)

    def end_removed(self) -> None:
        """End because this member was removed: it applied that itself, or another member said so."""
        self.engine.knows_removed = True
        self._end(
            MemberRemovedError(
                "the member has been permanently removed from the cluster; to use this machine again, remove its "
                "--data-dir, 'member add' it and start with --initial-cluster-state=existing"
            )
        )

    def _fail(self, error: Exception) -> None:
        """Stop for good: nothing is acknowledged any more, and the process has to end.

        After a failed write nobody knows what is on the disk. After a failed turn entries may have been handed out and
        not applied, and this member would differ from its log.
        """
        if self.failure is not None:
            return
        if isinstance(error, RolledBackError):
            self.fence(f"the data directory was rolled back or is an old copy: {error}")
            return
        if isinstance(error, StorageFailedError):
            what = "the disk failed"
            log.critical("%s, the member stops: %s", what, error)
        else:
            what = "applying the log failed"
            log.critical("%s, the member stops", what, exc_info=error)
        self.engine.write_failed()
        self._end(StartupError(f"{what}: {error}"))

    def _end(self, reason: StartupError) -> None:
        if self.failure is not None:
            return
        self.failure = reason
        if self._ticker is not None:
            self._ticker.cancel()
        self.engine.stop()
        self._after_turn()

    # -- snapshots ------------------------------------------------------------------------------------------------

    def _save_snapshot(self, order: SnapshotOrder) -> None:
        """Write a snapshot: chunks are made on the loop, one a pass, compressed and written in the lane."""
        self._saving = True
        _SnapshotSave(self, order, self._snapshotter, self._snapshot_lane, self._clock.monotonic()).begin()

    def commit_snapshot(self, writer: SnapshotWriter) -> SnapshotInfo:
        """Make a snapshot durable, and return what it is; called in the lane."""
        return _timed(self._clock, self._measurements.snapshot_fsync_seconds, writer.commit)

    def snapshot_ended(self, order: SnapshotOrder, outcome: SnapshotInfo | Exception | None, started: float) -> None:
        """Note that a snapshot is durable, or why it is not; None if it was given up."""
        self._saving = False
        if isinstance(outcome, Exception):
            # The log is whole, so nothing is lost; what a full disk does to the log shows there.
            log.error("could not save the snapshot at index %d", order.index, exc_info=outcome)
            self.engine.snapshot_failed(KvError(f"kvserver: snapshot failed: {outcome}"))
        elif outcome is not None:
            self._reach("after_snapshot_before_marker")
            seconds = self._clock.monotonic() - started
            self._measurements.snapshot_seconds.observe(seconds)
            log.info("saved snapshot at index %d, %d bytes, in %.3f s", order.index, outcome.size_bytes, seconds)
            self.engine.snapshot_saved(order, outcome.size_bytes)
        self._after_turn()

    @property
    def is_stopping(self) -> bool:
        """Whether work that takes long should be given up."""
        return self._stopping or self.failure is not None


class _SnapshotSave:
    """One snapshot of this member on its way to the disk."""

    def __init__(
        self, driver: Driver, order: SnapshotOrder, snapshotter: Snapshotter, lane: Lane, started: float
    ) -> None:
        self._driver = driver
        self._order = order
        self._snapshotter = snapshotter
        self._lane = lane
        self._started = started
        self._writer: SnapshotWriter | None = None

    def begin(self) -> None:
        self._lane.submit(partial(self._snapshotter.create, self._order.index, self._order.term), self._created)

    def _created(self, outcome: SnapshotWriter | Exception) -> None:
        if isinstance(outcome, Exception):
            self._end(outcome)
            return
        self._writer = outcome
        self._next(None)

    def _next(self, outcome: Exception | None) -> None:
        writer = self._writer
        assert writer is not None
        if outcome is None and not self._driver.is_stopping:
            try:
                chunk = next(self._order.chunks, None)
            except Exception as error:
                outcome = error
            else:
                if chunk is None:
                    self._lane.submit(partial(self._driver.commit_snapshot, writer), self._end)
                else:
                    self._lane.submit(partial(writer.write, chunk), self._next)
                return
        self._end(outcome)

    def _end(self, outcome: SnapshotInfo | Exception | None) -> None:
        if self._writer is not None and not isinstance(outcome, SnapshotInfo):
            self._lane.submit(self._writer.abort, lambda _: self._tell(outcome))
        else:
            self._tell(outcome)

    def _tell(self, outcome: SnapshotInfo | Exception | None) -> None:
        self._driver.snapshot_ended(self._order, outcome, self._started)


class ReceivedSnapshot:
    """A snapshot that another member streams, on its way to this member's disk; a ``transport.SnapshotReceiver``.

    It becomes a file like those of the member's own snapshots. The file counts once the log says so, which the engine
    orders after ``commit``; until then a crash leaves a file that the next start removes. If the log came past the
    snapshot meanwhile, the file never counts, and goes when the snapshots of its age go.

    Its methods are called off the loop, one call at a time.

    Args:
        snapshotter: the member's snapshots.
        snapshot: what the other member announced.
        clock: monotonic time.
        measurements: gets how long it took.
    """

    def __init__(self, snapshotter: Snapshotter, snapshot: Snapshot, clock: Clock, measurements: Measurements) -> None:
        self._clock = clock
        self._measurements = measurements
        self._started = clock.monotonic()
        self._snapshotter = snapshotter
        self._snapshot = snapshot
        self._writer: SnapshotWriter | None = None
        self.is_open = True
        """Whether more may come."""

    def write(self, chunk: bytes) -> None:
        """Write the next chunk."""
        self._file().write(chunk)

    def commit(self) -> None:
        """Make the file durable."""
        _timed(self._clock, self._measurements.received_fsync_seconds, self._file().commit)
        self._measurements.received_seconds.observe(self._clock.monotonic() - self._started)
        self.is_open = False

    def abort(self) -> None:
        """Remove what was written."""
        self.is_open = False
        if self._writer is not None:
            self._writer.abort()

    def _file(self) -> SnapshotWriter:
        if self._writer is None:
            self._writer = self._snapshotter.create(self._snapshot.index, self._snapshot.term)
        return self._writer
