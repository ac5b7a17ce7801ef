"""A state machine that follows the log in random steps, and is compared with the history after each of them."""

from __future__ import annotations

import io
from collections import Counter, deque
from collections.abc import Generator, Iterator
from functools import partial
from itertools import product

from kvserver.auth.requests import RequestChecks
from kvserver.auth.store import Identity
from kvserver.bbolt.contents import Contents
from kvserver.errors import CompactedError, FutureRevisionError, StateReplacedError
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.mvcc.txn import Txn
from kvserver.node.core.backup_stream import DatabaseStream
from kvserver.node.core.state_machine import StateMachine
from kvserver.node.start.replay import replay
from kvserver.proto.rpc_pb2 import RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse
from tests.campaigns.replicas.history import (
    History,
    check_equal,
    joined,
    live_rows,
    new_machine,
    response_steps,
    state_of,
)
from tests.campaigns.replicas.watchers import ALL_WATCHERS, CheckingSink
from tests.campaigns.replicas.workload import USERS, Dice, Workload
from tests.kvserver.auth.lease_model import UncachedChecks, verdict

JOBS_MAX = 4
STEPS_MAX = 100_000

Steps = Generator[None, None, object]

_SIZES = ("size_bytes", "history_bytes", "history_records", "live_key_bytes", "history_key_bytes")


class Replica:
    """Schedules a state machine's work in any order that the engine may choose."""

    def __init__(self, history: History, workload: Workload, dice: Dice, counts: Counter[str]) -> None:
        self._history = history
        self._workload = workload
        self._dice = dice
        self._counts = counts
        self._saved_snapshot: list[bytes] = []
        self._start(new_machine())

    def _start(self, machine: StateMachine) -> None:
        self.machine = machine
        self._entry: Steps | None = None
        self._jobs: deque[Steps] = deque()
        self._is_installing = False
        self._ticks = 0
        self._sinks = [CheckingSink(machine, self._history, self._counts) for _ in range(2)]
        self._after_change()

    def step(self, pace: float, peer: Replica) -> None:
        """Take a random step. ``pace`` is the share of the work that goes into new entries."""
        sink = self._dice.choice(self._sinks)
        self._dice.call_one(
            {
                self._apply: 80 * pace,
                self._work: 80 * (1 - pace),
                self._add_job: 5,
                self._read_immediately: 3,
                self._tick: 3,
                self._check_leases: 3,
                lambda: sink.set_full(self._dice.chance(0.25)): 3,
                lambda: self._watch(sink): 2,
                sink.stream.request_progress: 2,
                lambda: self._receive_snapshot(peer.machine): 1.7,
                self._restart: 0.3,
            }
        )

    def finish(self) -> None:
        """Catch up, and check the state that depends on finished compactions and deliveries."""
        machine = self.machine
        for sink in self._sinks:
            sink.set_full(False)
        for _ in range(STEPS_MAX):
            self._apply()
            self._work()
            if not (self._jobs or machine.watchable.has_work or self._is_behind):
                break
        else:
            raise AssertionError("the replica does not catch up")
        for sink in self._sinks:
            sink.progress(ALL_WATCHERS, machine.store.revision)
        reference = self._history.machine.store
        check_equal("final hash", machine.store.hash_kv(), reference.hash_kv())
        check_equal("final snapshot", live_rows(Store.restore(machine.store.snapshot())), live_rows(reference))
        check_equal("deleted keys", machine.store._deleted.range(b"\0", None), reference._deleted.range(b"\0", None))
        for name in _SIZES:
            check_equal(name, getattr(machine.store, name), getattr(reference, name))

    # -- following the log ----------------------------------------------------------------------------------------

    @property
    def _is_behind(self) -> bool:
        return self.machine.applied_index < len(self._history.log)

    def _apply(self) -> None:
        if self._entry is None and self._is_behind and not self._is_installing:
            self._entry = self._apply_next_entry()
        if self._entry is not None and not _advance(self._entry):
            self._entry = None
        if self._dice.chance(0.6):
            self.machine.watchable.flush()

    def _apply_next_entry(self) -> Steps:
        machine = self.machine
        entry = self._history.log[machine.applied_index]
        if self._dice.chance(0.4):
            response = yield from response_steps(machine.apply(entry, None))
            check_equal(f"response to entry {entry.index}", response, self._history.responses[entry.index])
        else:
            yield from response_steps(machine.apply_without_waiter(entry))
        machine.applied_index = entry.index
        self._counts["entries"] += 1
        self._after_change()

    def _receive_snapshot(self, sender: StateMachine) -> None:
        is_busy = self._is_installing or self._entry is not None
        if not is_busy and sender.applied_index > self.machine.applied_index + 1:
            self._is_installing = True
            self._jobs.append(self._install(sender.snapshot()))

    def _install(self, chunks: Iterator[bytes]) -> Steps:
        yield from self.machine.restore_slices(filter(None, chunks), "the received snapshot")
        self._is_installing = False
        self._counts["installed snapshots"] += 1
        self._after_change()

    def _restart(self) -> None:
        machine = new_machine()
        if self._saved_snapshot:
            machine.restore(filter(None, self._saved_snapshot), "the saved snapshot")
        replay(machine, self._history.log[machine.applied_index : self.machine.applied_index])
        self._counts["restarts"] += 1
        self._start(machine)

    def _after_change(self) -> None:
        """Adopt the compactions that the change has started, and compare the state with the reference's."""
        self._jobs.extend(job.steps for job in self.machine.jobs)
        self.machine.jobs.clear()
        index = self.machine.applied_index
        for name, value in state_of(self.machine).items():
            check_equal(f"{name} after entry {index}", value, self._history.states[index][name])

    # -- background jobs and clients ------------------------------------------------------------------------------

    def _work(self) -> None:
        # As in the engine, no job runs between the slices of an entry.
        if self._entry is not None:
            self._apply()
            return
        if self._jobs:
            job = self._jobs.popleft()
            if _advance(job):
                self._jobs.append(job)
        self.machine.watchable.sync_unsynced()

    def _add_job(self) -> None:
        if len(self._jobs) >= JOBS_MAX:
            return
        machine = self.machine
        reads = [self._workload.read(machine.store.revision) for _ in range(3)]
        jobs = {
            lambda: self._allow_rejection(self._read(reads[0], in_slices=True), reads[0]): 6,
            lambda: self._allow_rejection(self._read_txn(reads), *reads): 2,
            lambda: self._allow_rejection(self._hash()): 1,
            lambda: self._save_snapshot(machine.snapshot()): 2,
            lambda: self._back_up(DatabaseStream(machine, 9999), machine.applied_index): 1,
        }
        self._jobs.append(self._dice.call_one(jobs))

    def _allow_rejection(self, steps: Steps, *reads: RangeRequest) -> Steps:
        """Run a client's request, which may fail only with an error whose cause is real."""
        machine = self.machine
        revision = machine.store.revision
        restored_index = machine.restored_index
        wanted = [revision, *(read.revision for read in reads if read.revision)]
        try:
            yield from steps
        except CompactedError:
            assert min(wanted) < machine.store.compact_revision, "a readable revision was reported as compacted"
        except FutureRevisionError:
            assert max(wanted) > revision, "a readable revision was reported as a future one"
        except StateReplacedError:
            assert machine.restored_index != restored_index, "no snapshot has replaced the state"

    def _read_immediately(self) -> None:
        request = self._workload.read(self.machine.store.revision)
        run(self._allow_rejection(self._read(request, in_slices=False), request))

    def _read(self, request: RangeRequest, *, in_slices: bool) -> Steps:
        serialized = (yield from self.machine.range_slices(request)) if in_slices else self.machine.range(request)
        response = RangeResponse.FromString(joined(serialized))
        self._history.check_read(request, response, response.header.revision)
        self._counts["reads"] += 1

    def _read_txn(self, reads: list[RangeRequest]) -> Steps:
        txn = Txn(TxnRequest(success=[RequestOp(request_range=read) for read in reads]))
        response = TxnResponse.FromString(joined((yield from self.machine.read_txn_slices(txn))))
        for read, result in zip(reads, response.responses, strict=True):
            self._history.check_read(read, result.response_range, response.header.revision)
        self._counts["reads"] += len(reads)

    def _hash(self) -> Steps:
        expected = self._history.hashes[self.machine.applied_index]
        check_equal("hash", (yield from self.machine.store.hash_kv_slices(0)), expected)
        self._counts["hashes"] += 1

    def _save_snapshot(self, chunks: Iterator[bytes]) -> Steps:
        saved = []
        for chunk in chunks:
            saved.append(chunk)
            yield
        self._saved_snapshot = saved

    def _back_up(self, stream: DatabaseStream, index: int) -> Steps:
        """Write a backup, and restore it as a new cluster would, which bumps the revision during a compaction."""
        file = io.BytesIO()
        while not stream.done:
            file.write((yield from stream.piece()))
        expected = self._history.states[index]
        contents = Contents(file, "the backup", bump_by=1)
        check_equal("leases in a backup", sorted(contents.metadata.leases), expected["leases"])
        store = Store.restore(contents.store_chunks())
        compaction = store.resume_compaction()
        for _ in range(self._dice.randint(0, 9)):
            _advance(compaction)
        run(store.bump(store.revision + 999))
        check_equal("keys in a backup", live_rows(store), expected["keys"])
        restarted = Store.restore(store.snapshot())
        check_equal("keys of a restored member after a restart", live_rows(restarted), expected["keys"])
        check_equal("hash of a restored member after a restart", restarted.hash_kv(), store.hash_kv())
        self._counts["backups"] += 1

    def _watch(self, sink: CheckingSink) -> None:
        dice = self._dice
        start = dice.choice([0, max(1, self.machine.store.revision + dice.randint(-12, 5))])
        sink.watch(**self._workload.key_range(), start_revision=start, prev_kv=dice.chance(0.5))

    def _check_leases(self) -> None:
        """Authorize renewals or listings of keys, which warms the leases' caches on this replica alone."""
        machine = self.machine
        if not machine.auth.enabled or self._entry is not None:
            return
        reference = UncachedChecks(machine.auth, machine.lessor)
        check = RequestChecks.lease_write if self._dice.chance(0.8) else RequestChecks.lease_read
        for user, lease_id in product(USERS, machine.lessor.leases()):
            who = Identity(user, machine.auth.revision)
            expected = verdict(partial(check, reference), who, lease_id)
            check_equal("verdict on a lease", verdict(partial(check, machine.checks), who, lease_id), expected)
            self._counts["lease verdicts"] += 1

    def _tick(self) -> None:
        self._ticks += 1
        self.machine.watchable.tick(self._ticks)


def _advance(steps: Steps) -> bool:
    """Take one step, and return whether more remain."""
    try:
        next(steps)
    except StopIteration:
        return False
    return True
