"""Tracks which of a member's shards may have messages, and creates the attempts that handle those messages."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from recipes._core.handlers.attempt import Attempt, Handler
from recipes._core.handlers.handler_runner import Runner
from recipes.pubsub.consumer_group.delivery.batch import Batch, BatchAttempt
from recipes.pubsub.consumer_group.delivery.batch_pacing import BatchPacing
from recipes.pubsub.consumer_group.delivery.delivery import Delivery, DeliveryAttempt
from recipes.pubsub.consumer_group.delivery.series import Choose, begin_series
from recipes.pubsub.consumer_group.shard import TIMER_SECONDS, Shard
from recipes.pubsub.consumer_group.shard_state.batch_room import PROBE_SIZE, BatchRoom
from recipes.pubsub.subscriber import Message


class ReadyShards:
    """Takes messages from the shards in turn, so that no shard starves.

    Args:
        on_ready: Called when it may have messages again.
    """

    def __init__(self, on_ready: Callable[[], None]) -> None:
        self._on_ready = on_ready
        self._timer: asyncio.TimerHandle | None = None
        self._shards: deque[Shard] = deque()

    def offer(self, shard: Shard) -> None:
        """Mark a shard as possibly having messages."""
        if not shard.offered:
            shard.offered = True
            self._shards.append(shard)
        self._on_ready()

    def wake_at(self, time: float) -> None:
        """Call ``on_ready`` at a time on the event loop's clock, in place of an earlier such request."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(time + TIMER_SECONDS, self._on_ready)

    def clear(self) -> None:
        """Forget all shards."""
        self._shards.clear()

    def take(self) -> Delivery | None:
        """Return a message from the next shard that has one."""
        while self._shards:
            shard = self._shards.popleft()
            message = shard.take()
            if message is not None:
                self._shards.append(shard)
                return Delivery(shard, message, shard.tries(message))
            shard.offered = False
        return None

    def take_attempt(self, runner: Runner[Any], choose: Choose) -> Attempt[Any] | None:
        """Like :meth:`take`, but return an attempt. If possible, the attempt handles a series of messages."""
        while self._shards:
            shard = self._shards.popleft()
            if runner.lane.concurrency == 1 and shard.may_lend and runner.allows_followers:
                self._shards.append(shard)
                return begin_series(runner, choose, shard)
            if (message := shard.take()) is not None:
                self._shards.append(shard)
                delivery = Delivery(shard, message, shard.tries(message))
                return DeliveryAttempt(runner, *choose(delivery), delivery)
            shard.offered = False
        return None

    def take_batch(self, size: int) -> Batch | None:
        """Return a batch of the next shard's waiting messages, filled up from the following shards."""
        room = BatchRoom(size)
        while self._shards:
            first = self._shards.popleft()
            # Check whether the shard's next batch is a probe (a small test batch), so that the batch is marked as one.
            # A probe is left over if the backoff ended while the probe's attempt was being committed.
            is_probe = first.has_isolated_probe
            if messages := first.take_batch(room):
                parts = {first: messages}
                for shard in self._shards:
                    if not room.is_full and (messages := shard.take_batch(room)):
                        parts[shard] = messages
                self._shards.append(first)
                return Batch(parts, is_probe=is_probe)
            first.offered = False
        return None

    def take_probe(self, pacing: BatchPacing) -> Batch | None:
        """Return the two messages that ``pacing`` prefers among those of all shards, or None if no pair may start.

        A pair of crash suspects is counted in its shard's record first, so a later call returns it.
        """
        for shard in self._shards:
            if shard.has_isolated_probe:
                messages = shard.take_batch(BatchRoom(PROBE_SIZE))
                return Batch({shard: messages}, is_probe=True) if messages else None
        candidates = [
            _Candidate(message, shard, shard if shard.is_suspect(message) else None)
            for shard in self._shards
            for message in shard.probe_candidates()
        ]
        while candidates:
            counted_in = _choose(candidates, pacing)[0].counted_in
            parts = _take_pair(_choose([one for one in candidates if one.counted_in is counted_in], pacing))
            if not parts:
                candidates = [one for one in candidates if one.counted_in is not counted_in]
            elif counted_in is None:
                return Batch(parts, is_probe=True)
            else:
                counted_in.isolate_probe(parts[counted_in])
                break
        return None


class _Candidate(NamedTuple):
    """A message for a probe. Both messages of a pair must be counted in the same shard's record, or in none."""

    message: Message
    shard: Shard
    counted_in: Shard | None


def _choose(candidates: list[_Candidate], pacing: BatchPacing) -> list[_Candidate]:
    return [candidates[place] for place in pacing.choose_probe([one.message.offset for one in candidates])]


def _take_pair(chosen: list[_Candidate]) -> dict[Shard, list[Message]]:
    """Take two messages from their shards, or none."""
    room = BatchRoom(PROBE_SIZE)
    parts: dict[Shard, list[Message]] = {}
    for message, shard, _ in chosen:
        if not room.is_full:
            parts.setdefault(shard, []).extend(shard.take_probe(message, room))
    if room.count == PROBE_SIZE:
        return parts
    for shard, [message] in parts.items():
        shard.put_last(message)
    return {}


NextAttempt: TypeAlias = Callable[[ReadyShards, Runner[Any]], Attempt[Any] | None]
"""Returns the attempt for a free slot, or None if no message is waiting."""


def one_by_one(choose: Choose) -> NextAttempt:
    """Give each message to the handler that is chosen for it."""
    return partial(ReadyShards.take_attempt, choose=choose)


def in_batches(handler: Handler[Batch], size: int, is_retried: Callable[[Exception], bool]) -> NextAttempt:
    """Give a handler up to ``size`` messages at a time."""
    pacing = BatchPacing(size)

    def next_attempt(ready: ReadyShards, runner: Runner[Any]) -> Attempt[Any] | None:
        if runner.loop.time() >= pacing.resume_at:
            batch = ready.take_batch(pacing.size)
        elif not pacing.may_probe or (batch := ready.take_probe(pacing)) is None:
            ready.wake_at(pacing.resume_at)
            return None
        if batch is None:
            return None
        if batch.is_probe:
            pacing.probed(batch.messages[-1].offset)
        return BatchAttempt(runner, handler, batch, is_retried, pacing)

    return next_attempt
