"""Members with a bug each, of the kind that was found in real systems: the simulation has to find every one.

A :class:`Mutant` changes the code of the running process while its run lasts. ``options`` concentrate the run on what
the bug is about, as a tester would who suspects it; ``seeds`` says within how many runs it has to be found.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

from kvserver import errors
from kvserver.auth.policies import POLICIES
from kvserver.errors import StartupError
from kvserver.lease import Lessor
from kvserver.mvcc import WatchStream
from kvserver.mvcc.compaction import CompactionJob
from kvserver.mvcc.records import key_of
from kvserver.node.authorization import Authorizer
from kvserver.node.core import log_records, proposals
from kvserver.node.core.engine import Engine
from kvserver.node.core.lease_checkpoints import LeaseCheckpoints
from kvserver.node.core.persistence import LogWrite
from kvserver.node.core.proposals import PendingProposals
from kvserver.node.core.read_index import LinearizableReads
from kvserver.node.core.staleness import StalenessDetector
from kvserver.node.core.state_machine import StateMachine
from kvserver.node.start import assembly
from kvserver.peer.clone_detector import Incumbent, Verdict
from kvserver.proto.rpc_pb2 import PutRequest
from kvserver.raft import Acknowledged, InvariantError, Message, RawNode
from kvserver.storage import Wal
from tests.campaigns.faults.checker import HistoryError
from tests.campaigns.sim.cluster import Cluster
from tests.campaigns.sim.host import SimDriver
from tests.campaigns.sim.options import NetworkOptions, Options
from tests.kvserver.raft.invariants import InvariantBrokenError
from tests.kvserver.raft.mutants import MUTANTS as RAFT_MUTANTS
from tests.support.simfs import SimFileSystem

FOUND = (HistoryError, InvariantBrokenError, InvariantError, StartupError)
"""What a found bug shows itself as, or as an error of the member's own."""

CALM = Options(
    seconds=20,
    clients=5,
    think_seconds=0.2,
    snapshot_count=40,
    catchup_entries=10,
    network=NetworkOptions(delay_max=0.02),
)
"""A busy cluster without faults; what follows adds some."""
CRASHES = replace(CALM, kills=10, power_losses=20, blackouts=6)
SPLITS = replace(
    CALM, partitions=30, think_seconds=0.1, network=NetworkOptions(delay_max=0.05, loss=0.05, reorder=True)
)
DEPOSED = replace(SPLITS, seconds=60, partitions=40, clock_rates=60, watchers=0, holders=0)
CUT_OFF = replace(CALM, partitions=6, full_disks=6, clients=2, holders=0)
COMPACTED = replace(CALM, compactions=60)
FULL = replace(CALM, small_budgets=True)
HANDOVERS = replace(CALM, transfers=20, holders=6, clients=1, watchers=0)
SAVING = replace(CRASHES, snapshot_count=20)
GUARDED = replace(CALM, citizens=6, clients=1, watchers=0, holders=0, network=NetworkOptions(delay_max=0.3))
"""Members that learn late what was decided."""
LAGGING = replace(CALM, partitions=20, power_losses=15, snapshot_count=20, catchup_entries=0)
COPIED = replace(CALM, rollbacks=30, clones=10, transfers=20, kills=10, watchers=0, holders=0)
CLONED = replace(COPIED, rollbacks=0, clones=60, kills=0)
ELECTIONS = replace(COPIED, rollbacks=60, transfers=120, clients=0, network=NetworkOptions(delay_max=0.3, loss=0.2))
RESIZED = replace(CALM, double_resizes=30, clients=1, watchers=0, holders=0, catchup_entries=100)
OVERWRITTEN = replace(COPIED, rollbacks=120, clones=0, kills=0, transfers=0, partitions=30, think_seconds=1.0)


@dataclass(frozen=True, slots=True)
class Mutant:
    """A bug.

    Attributes:
        name: what it does wrong.
        change: puts it in, as long as its context lasts.
        options: the runs that have to find it.
        seeds: within how many of them.
        make_driver: the driver, if the bug is there.
        first: the seed to begin with, for a bug that few seeds show. A change to the server can move that seed, which
            makes the test slow; ``python -m tests.campaigns.sim --mutants`` prints the current ones.
    """

    name: str
    change: Callable[[], AbstractContextManager[object]]
    options: Options
    seeds: int = 20
    make_driver: type[SimDriver] = SimDriver
    first: int = 0

    def hunt(self) -> tuple[int, str]:
        """Return the first seed that finds it, and how; (-1, "") if none does."""
        for seed in range(self.first, self.first + self.seeds):
            cluster = Cluster(seed, self.options, make_driver=self.make_driver)
            try:
                with self.change():
                    cluster.run()
            except AttributeError:
                # The mutant's patch no longer fits the code, which must not count as detecting the bug.
                raise
            except Exception as error:
                if isinstance(error, FOUND) or error is cluster.world.violation:
                    return seed, f"{type(error).__name__}: {error}"
                raise
        return -1, ""


def _raft(name: str) -> Callable[[], AbstractContextManager[object]]:
    @contextlib.contextmanager
    def change() -> Iterator[None]:
        # Ignore the committed entries that peers report. They provide a second check on votes, which would hide a bug
        # in the first.
        without_reports = _replaced(RawNode, "check_acknowledged", _ignoring(committed=(0, 0)))
        with without_reports(), mock.patch.object(assembly, "RawNode", RAFT_MUTANTS[name]):
            yield

    return change


def _replaced(owner: Any, name: str, make: Callable[[Any], Any]) -> Callable[[], AbstractContextManager[object]]:
    """Put a method in the place of another; ``make`` gets the right one."""
    return lambda: mock.patch.object(owner, name, make(getattr(owner, name)))


def _without_sync(apply: Any) -> Any:
    def change(self: SimFileSystem, operation: Any) -> None:
        if operation[0] != "sync_range":
            apply(self, operation)

    return change


def _again_in_new_terms(apply: Any) -> Any:
    def change(self: StateMachine, entry: Any, request: object) -> Any:
        if entry.term != self.applied_term and entry.data and not entry.type:
            apply(self, entry, request)
        return apply(self, entry, request)

    return change


def _reads_at_once(read: Any) -> Any:
    return lambda self, ready, urgent=False: ready(None)


def _ended_by_elections(promote: Any) -> Any:
    def change(self: Lessor, now: float, extend: float = 0.0) -> None:
        promote(self, now - 100, 0.0)

    return change


def _drops_live_keys(visit: Any) -> Any:
    def change(self: CompactionJob, record: bytes, main: int, target: int, *rest: Any) -> None:
        visit(self, record, main, target, *rest)
        store = self._store
        dead = rest[1]
        if main == target - 3 and store._live.get(key := key_of(record)) is record and key not in store._history:
            dead.append((main, record))
            del store._live[key]
            store._order.remove(key)

    return change


def _later(watch: Any) -> Any:
    def change(self: WatchStream, key: bytes, end: bytes = b"", start: int = 0, **more: Any) -> Any:
        compacted = self._watchable.store.compact_revision
        return watch(self, key, end, compacted + 1 if 0 < start < compacted else start, **more)

    return change


def _by_index_alone(deposed: Any) -> Any:
    return lambda self, term: None


def _asks_again(refused: Any) -> Any:
    return (*refused, errors.TimeoutConnectionLostError)


def _any_answer(confirm: Any) -> Any:
    def change(self: LinearizableReads, states: Any) -> None:
        confirm(self, [replace(state, context=context, index=0) for state in states for context in self._contexts[-1:]])

    return change


def _by_its_own_clock(put: Any) -> Any:
    def change(self: StateMachine, data: bytes, request: object) -> Any:
        message = PutRequest.FromString(data[1:])
        if int(self.now) % 10 == 0:
            message.value += b"."
        return put(self, data, message)

    return change


def _by_its_own_budget(check: Any) -> Any:
    def change(self: StateMachine, tier: Any, txn: Any, operations: Any) -> Any:
        own = self.space.budgets.get(self.headers.member_id)
        return check(self, tier, txn, operations if own == min(self.space.budgets.values(), default=None) else [])

    return change


def _never_cleared(covers: Any) -> Any:
    return lambda self, lease_id: False


def _never_judged(check: Any) -> Any:
    return lambda self, *request, **options: None


def _told_as_it_is(judge: Any) -> Any:
    return lambda self, revision, path, caller, request, done, result: done(result)


def _refused_at_once(admit: Any) -> Any:
    """Refuse without having caught up."""

    def change(self: Authorizer, head: Any, name: str, request: object, proceed: Any, refuse: Any) -> None:
        refusal = self._attempt(POLICIES[head.path], head, name, request, proceed)
        if refusal is not None:
            refuse(refusal)

    return change


def _ignoring(**blank: object) -> Callable[[Any], Any]:
    return lambda check: lambda self, witness, known: check(self, witness, known._replace(**blank))


def _with_own_commit(acknowledged_by: Any) -> Any:
    def change(self: RawNode, member: int) -> Acknowledged:
        return acknowledged_by(self, member).merged(Acknowledged(log_index=self.commit_index))

    return change


def _as_far_as_it_goes(on_heartbeat: Any) -> Any:
    def change(self: RawNode, message: Message) -> None:
        on_heartbeat(self, replace(message, commit=min(message.commit, self.last_index()), log_term=0))

    return change


def _of_any_other_process(verdict: Verdict) -> Callable[[Any], Any]:
    return lambda judge: lambda *args: verdict if judge(*args) is not Verdict.ADMIT else Verdict.ADMIT


class _InstallsSilently(SimDriver):
    """Takes a snapshot of another member without a word about it in the log."""

    def _write(self, write: LogWrite) -> None:
        kept = [record for record in write.records if record[0] != log_records.SNAPSHOT_INSTALLED]
        super()._write(replace(write, records=kept))


class _ReleasesTooMuch(SimDriver):
    """Drops log that the newest snapshot does not cover."""

    def _release_log(self, snapshot_index: int) -> None:
        self._wal.release_before(self._wal.position)


# Each mutant has a name, a patch that plants the bug, and the runs that must detect it.
MUTANTS = [
    Mutant("does not sync what it writes", _replaced(SimFileSystem, "apply", _without_sync), CRASHES),
    *(
        Mutant(name, _raft(name), options)
        for name, options in {
            "does not keep its vote": CRASHES,
            "counts itself before its entries are durable": CALM,
            "acknowledges appends before they are durable": CALM,
            "answers reads without confirming its leadership": DEPOSED,
            "restarts with only its stored commit index": RESIZED,
        }.items()
    ),
    Mutant("votes for a candidate whatever its log", _raft("votes for a candidate whatever its log"), SPLITS, first=17),
    Mutant(
        "takes any answer for the confirmation of a read", _replaced(LinearizableReads, "confirm", _any_answer), SPLITS
    ),
    Mutant("reads its own state as if it were alone", _replaced(Engine, "read", _reads_at_once), SPLITS),
    Mutant("applies entries twice after an election", _replaced(StateMachine, "apply", _again_in_new_terms), CRASHES),
    Mutant("applies entries by its own clock", _replaced(StateMachine, "_apply_put", _by_its_own_clock), CALM),
    Mutant("judges the reserve by its own budget", _replaced(StateMachine, "_check_reserve", _by_its_own_budget), FULL),
    Mutant(
        "answers whoever waits at an index", _replaced(PendingProposals, "deposed", _by_index_alone), SPLITS, first=7
    ),
    Mutant("proposes again what may have been taken", _replaced(proposals, "_NOT_TAKEN", _asks_again), SPLITS),
    Mutant("ends leases at an election", _replaced(Lessor, "promote", _ended_by_elections), SPLITS),
    Mutant(
        "keeps the checkpoint of a renewed lease",
        _replaced(LeaseCheckpoints, "covers", _never_cleared),
        HANDOVERS,
        first=58,
    ),
    Mutant(
        "drops a live key in a compaction", _replaced(CompactionJob, "_visit", _drops_live_keys), COMPACTED, first=3
    ),
    Mutant(
        "passes over what a watcher missed and was compacted",
        _replaced(WatchStream, "watch", _later),
        COMPACTED,
        first=7,
    ),
    Mutant(
        "installs a snapshot without a word in the log",
        contextlib.nullcontext,
        LAGGING,
        make_driver=_InstallsSilently,
        first=3,
    ),
    Mutant("applies what its user may not write", _replaced(StateMachine, "_check", _never_judged), GUARDED),
    Mutant(
        "shows what its reader may not see any more",
        _replaced(Authorizer, "_recheck", _told_as_it_is),
        GUARDED,
        seeds=300,
        first=238,
    ),
    Mutant("refuses by rights of the past", _replaced(Authorizer, "admit", _refused_at_once), GUARDED, first=28),
    Mutant("forgets that it was fenced", _replaced(Wal, "set_fenced", _never_judged), COPIED),
    Mutant("overlooks that it lost entries", _replaced(RawNode, "check_acknowledged", _ignoring(log_index=0)), COPIED),
    Mutant(
        "overlooks that it lost a vote",
        _replaced(RawNode, "check_acknowledged", _ignoring(term=0, has_voted=False)),
        ELECTIONS,
    ),
    Mutant("takes a lagging member for rolled back", _replaced(RawNode, "acknowledged_by", _with_own_commit), COPIED),
    Mutant("commits all of a restored log", _replaced(RawNode, "_on_heartbeat", _as_far_as_it_goes), OVERWRITTEN),
    Mutant("admits a clone", _replaced(Incumbent, "judge", _of_any_other_process(Verdict.ADMIT)), CLONED),
    Mutant(
        "takes a restart for a clone", _replaced(Incumbent, "judge", _of_any_other_process(Verdict.DUPLICATE)), COPIED
    ),
    Mutant(
        "keeps its watches open while it is stale",
        _replaced(StalenessDetector, "tick", _never_judged),
        CUT_OFF,
        first=39,
    ),
    Mutant("releases log that is still needed", contextlib.nullcontext, SAVING, make_driver=_ReleasesTooMuch),
]
