"""The rules about whole calls of a handler: the order of their effects, and what follows a crash."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from kvserver.proto.kv_pb2 import Event
from recipes.primitives.partitioner.rebalancing import Assignment
from tests.campaigns.engine_model.fleet import DRAIN_SECONDS, Worker
from tests.campaigns.engine_model.pubsub.ledger import COMMIT_SECONDS, Attempt, GroupLedger, Message, worker_of
from tests.campaigns.engine_model.simulation import Simulation

CALLS_PER_SHARD_MAX = 3
"""How many calls may deliver a shard's part of a crashed batch: two halves, which other messages may have shifted."""


@dataclass(eq=False)
class Call:
    """A call of a handler. It takes effect when it returns, even if the library has abandoned it by then."""

    worker: Worker
    attempts: dict[Message, Attempt]
    began_at: float
    has_taken_effect: bool = False
    crashed_at: float = math.inf

    def __repr__(self) -> str:
        return f"the call with {list(self.attempts)}"


class CallLedger:
    """The calls of one consumer group.

    Attributes:
        give_up_warnings: The log's warnings about calls whose keys proceed without them.
    """

    def __init__(self, simulation: Simulation, group: GroupLedger) -> None:
        self.give_up_warnings: list[str] = []
        self._simulation = simulation
        self._group = group
        self._calls: list[Call] = []
        self._assignment = Assignment()
        self._revoked_at: defaultdict[Worker, list[float]] = defaultdict(list)

    def on_assignment_events(self, events: list[Event]) -> None:
        for event in events:
            previous = self._assignment
            self._assignment = Assignment.decode(event.kv.value)
            for member in previous.members:
                if previous.of(member) - self._assignment.of(member):
                    self._revoked_at[worker_of(self._simulation, member)].append(self._simulation.world.now)

    def begin(self, worker: Worker, attempts: dict[Message, Attempt]) -> Call:
        self._calls.append(Call(worker, attempts, self._simulation.world.now))
        return self._calls[-1]

    def _after(self, call: Call) -> list[Call]:
        return self._calls[self._calls.index(call) + 1 :]

    # the order of effects

    def take_effect(self, call: Call) -> None:
        call.has_taken_effect = True
        for later in self._after(call):
            is_overwritten = later.has_taken_effect and any(
                own.precedes(other) for own in call.attempts for other in later.attempts
            )
            if is_overwritten and not self._may_overtake(call, later.began_at):
                self._simulation.report("order/effect", f"in {self._group.name}, {call} overwrites {later}")

    def _may_overtake(self, call: Call, at: float) -> bool:
        """Return whether the guarantees let a call's keys proceed at a time, although it was still running."""
        is_skipped = not self._group.to_skip.isdisjoint(call.attempts)
        may_have_lost_lease = self._simulation.fleet.had_fault(call.worker, call.began_at, at)
        has_drained = call.worker.drained_at <= at or any(
            call.began_at - COMMIT_SECONDS <= revoked_at <= at - DRAIN_SECONDS
            for revoked_at in self._revoked_at[call.worker]
        )
        was_reported = any(message.id in text for message in call.attempts for text in self.give_up_warnings)
        is_given_up = was_reported and at >= _last_timeout_at(call) - COMMIT_SECONDS
        return is_skipped or may_have_lost_lease or has_drained or is_given_up

    # crashes

    def check_crashed_batches(self) -> None:
        """A crash may halve a batch. Only failures, releases, timeouts, deploys and other faults may split it more."""
        if any(message.failures or message.hangs or message.returned_by for message in self._group.histories):
            return
        for crashed in (call for call in self._calls if call.crashed_at < math.inf):
            release = crashed.worker.release
            calls = [call for call in self._redeliveries(crashed) if self._follows_only(crashed, call)]
            shards = max(worker.release.shards for worker in self._simulation.fleet.workers)
            if sum(call.worker.release.batch == release.batch for call in calls) > CALLS_PER_SHARD_MAX * shards:
                self._simulation.report("batches/crash", f"a crash turns {crashed} into {len(calls)} calls")

    def _redeliveries(self, crashed: Call) -> Iterator[Call]:
        """Yield the calls with the next attempts at a call's messages."""
        left = set(crashed.attempts)
        for call in self._after(crashed):
            if not left.isdisjoint(call.attempts):
                left -= call.attempts.keys()
                yield call

    def _follows_only(self, crashed: Call, call: Call) -> bool:
        """Return whether a crash is the only fault from its own call to a later one."""
        return sum(crashed.began_at <= start <= call.began_at for _, start, _ in self._simulation.fleet.faults) == 1


def _last_timeout_at(call: Call) -> float:
    """Return when a call that does not return has used up its attempts."""
    release = call.worker.release
    if release.timeout is None or release.max_tries is None:
        return math.inf
    first, *others = call.attempts.values()
    timeouts = release.max_tries + 1 if others else release.max_tries - first.tries
    return call.began_at + timeouts * release.timeout
