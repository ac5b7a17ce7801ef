"""What happens to each message, as the store and the handlers show it, and the rules for each such event."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvserver.proto.kv_pb2 import Event
from tests.campaigns.engine_model.fleet import Worker
from tests.campaigns.engine_model.pubsub.script import Limits
from tests.campaigns.engine_model.simulation import Simulation

COMMIT_SECONDS = 0.2
"""How long the outcome of an attempt may stay uncommitted."""

METADATA_BYTES = 80
"""At least what ``keep_bytes`` counts for a message besides its payload."""

RETRY_FACTOR = 4

ENDLESS_RETRY_SECONDS_MAX = 60

KINDS = ("placed", "paid", "placed", "audited")
"""The kinds of consecutive messages. With ``match=``, only a release with ``adds_kind`` declares the last."""

CLOCK_RESOLUTION_SECONDS = 0.001
"""That of a stored due time."""


def worker_of(simulation: Simulation, member: str) -> Worker:
    """Return the process of a group's member, whose name begins with its host's."""
    return next(worker for worker in simulation.fleet.workers if member.startswith(f"{worker.name}:"))


@dataclass(eq=False)
class Message:
    """A message. Its payload has its kind and number, padded to its size."""

    number: int
    key: str | None
    size: int
    seconds: float
    failures: int = 0
    hangs: float = 0
    crashes: int = 0
    # This is "release" or "nack": the method that the handler calls until the `awaited` messages are settled.
    returned_by: str = ""
    delay: float = 0
    awaited: Sequence[Message] = ()
    fixed_kind: str = ""
    # This counts how many of the planned `crashes` have happened so far.
    kills: int = 0
    id: str = ""
    offset: int = 0
    stored_at: float = math.inf
    is_deleted: bool = False

    @property
    def kind(self) -> str:
        return self.fixed_kind or KINDS[self.number % len(KINDS)]

    @property
    def payload(self) -> str:
        return json.dumps({"kind": self.kind, "number": self.number}).ljust(self.size)

    def precedes(self, other: Message) -> bool:
        """Return whether it has the same key as another message, and was published before it."""
        has_same_key = self.key is not None and self.key == other.key
        return has_same_key and (self.offset, self.number) < (other.offset, other.number)

    def __repr__(self) -> str:
        return f"message {self.number}"


@dataclass(eq=False)
class Attempt:
    """A call of a handler. ``tries`` counts the earlier failures, as its delivery says.

    Its outcome is "split" if it failed, timed out or was held back in a batch with other messages,
    and "late" if it timed out alone.
    It is "release" or "nack" if the handler called that method.
    ``timeouts`` says how often the handler's timeout passes during a call with only this message.
    """

    worker: Worker
    tries: int
    timeouts: int = 0
    is_late: bool = False
    outcome: str = "unfinished"
    ended_at: float = math.inf

    @property
    def tries_used(self) -> int:
        """The most attempts that the group may count for it."""
        # A call that a drain stops uses an attempt of each message, even if its abandoned thread fails afterwards.
        is_split = self.outcome == "split" and self.ended_at <= self.worker.drained_at
        return 0 if is_split or self.outcome == "release" else max(1, self.timeouts)


@dataclass
class History:
    """What one group has done with one message, since the last seek that replayed it.

    Attributes:
        raced_seek: Whether the message was published or deleted during a seek, which may or may not have covered it.
        is_ignored: Whether at some time no member declared the message's kind, so that the group may have settled the
            message without calling a handler.
    """

    attempts: list[Attempt] = field(default_factory=list)
    is_dead: bool = False
    is_skipped: bool = False
    raced_seek: bool = False
    is_ignored: bool = False

    def ended(self, outcome: str) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.outcome == outcome]

    @property
    def tries_used(self) -> int:
        return sum(attempt.tries_used for attempt in self.attempts)

    @property
    def is_settled(self) -> bool:
        return self.is_dead or self.is_skipped or self.raced_seek or self.is_ignored or bool(self.ended("handled"))


class Histories(dict[Message, History]):
    """The history of each message in one group."""

    def __init__(self, *, matches_kinds: bool) -> None:
        self._matches_kinds = matches_kinds

    def __missing__(self, message: Message) -> History:
        self[message] = History(is_ignored=self._matches_kinds and message.kind == KINDS[-1])
        return self[message]


class TopicLedger:
    """The messages of the topic.

    Attributes:
        messages: All that a publisher has tried to send, by number.
        published: Those that the store has accepted, by id, in the order of their offsets.
        by_key: The same, by ordering key.
        may_delete: Returns whether a message may be deleted although no declared limit allows it.
    """

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.messages: list[Message] = []
        self.published: dict[bytes, Message] = {}
        self.by_key: defaultdict[str | None, list[Message]] = defaultdict(list)
        self.may_delete: Callable[[Message], bool] = lambda message: False

    @property
    def retained(self) -> list[Message]:
        return [message for message in self.published.values() if not message.is_deleted]

    def message_of(self, payload: bytes) -> Message:
        return self.messages[json.loads(payload)["number"]]

    def on_events(self, events: list[Event]) -> None:
        for event in events:
            message_id = event.kv.key.split(b"/")[2]
            if event.type == Event.PUT:
                self._store(message_id, self.message_of(event.kv.value), event.kv.mod_revision)
            else:
                self._delete(self.published[message_id])

    def _store(self, message_id: bytes, message: Message, offset: int) -> None:
        self._simulation.log(f"{message} is stored at offset {offset} as {message_id[:8].decode()}")
        if message.offset:
            self._simulation.report("conservation/duplicate", f"{message} is published twice")
        message.id = message_id.decode()
        message.offset = offset
        message.stored_at = self._simulation.world.now
        self.published[message_id] = message
        self.by_key[message.key].append(message)

    def _delete(self, message: Message) -> None:
        self._simulation.log(f"{message} is deleted")
        message.is_deleted = True
        if not (self._has_expired(message) or self._is_surplus(message) or self.may_delete(message)):
            self._simulation.report("retention/deleted", f"{message} is deleted, although no declared limit allows it")

    def _has_expired(self, message: Message) -> bool:
        """A message gets a lifetime from its publisher, or is trimmed by a process that declares one."""
        age = self._simulation.world.now - message.stored_at
        was_delayed = self._simulation.fleet.had_fault(None, message.stored_at, message.stored_at)
        declared = [*self._limits_at(message.stored_at), *self._limits_at(self._simulation.world.now)]
        lifetimes = [limits.keep_seconds for limits in declared if limits.keep_seconds]
        return any(age >= seconds - COMMIT_SECONDS or was_delayed for seconds in lifetimes)

    def _is_surplus(self, message: Message) -> bool:
        newer = [other for other in self.published.values() if other.offset > message.offset]
        size = sum(other.size + METADATA_BYTES for other in newer)
        return any(
            len(newer) >= (limits.keep_messages or math.inf) or size >= (limits.keep_bytes or math.inf)
            for limits in self._limits_at(self._simulation.world.now)
        )

    def _limits_at(self, at: float) -> list[Limits]:
        """Return the limits of the processes whose requests may arrive at a time."""
        fleet = self._simulation.fleet
        return [
            worker.release.limits
            for worker in fleet.workers
            if worker.release.limits is not None
            and (worker.created_at <= at <= worker.ended_at + COMMIT_SECONDS or fleet.had_fault(worker, at, at))
        ]


class GroupLedger:
    """The attempts of one consumer group.

    Attributes:
        to_skip: The messages that the operator has asked it to dead-letter.
        paused_at: Since when it is paused.
    """

    def __init__(self, simulation: Simulation, topic: TopicLedger, name: str) -> None:
        self._simulation = simulation
        self._topic = topic
        self.name = name
        self._max_tries = simulation.script.release.max_tries or math.inf
        self.histories = Histories(matches_kinds=simulation.script.release.matches_kinds)
        self.to_skip: set[Message] = set()
        self.paused_at = math.inf
        self._members_with_added_kind: set[Worker] = set()

    def add_member(self, worker: Worker) -> None:
        if worker.release.adds_kind:
            self._members_with_added_kind.add(worker)

    def remove_member(self, worker: Worker) -> None:
        """Record that a worker may have left the group. The last one with a kind takes the guarantee with it."""
        self._members_with_added_kind.discard(worker)
        if worker.release.adds_kind and not self._members_with_added_kind:
            for message, history in self.histories.items():
                history.is_ignored |= message.kind == KINDS[-1]

    def on_message_events(self, events: list[Event]) -> None:
        for event in events:
            if event.type == Event.PUT and self._members_with_added_kind:
                self.histories[self._topic.message_of(event.kv.value)].is_ignored = False

    @property
    def waiting(self) -> list[Message]:
        return [message for message in self._topic.retained if not self.histories[message].is_settled]

    def lost_range(self) -> range:
        """Return the right counts of lost messages."""
        deleted = [message for message in self._topic.published.values() if message.is_deleted]
        least = sum(not self.histories[message].is_settled for message in deleted)
        return range(least, least + sum(map(self._is_in_doubt, deleted)) + 1)

    def _is_in_doubt(self, message: Message) -> bool:
        """Return whether a message is settled, but the group may not know."""
        history = self.histories[message]
        is_known = history.is_dead or history.is_skipped or any(map(self._is_committed, history.ended("handled")))
        return history.is_settled and not is_known

    def note_seek(self, first: float, retained_before: list[Message], replayed: int, skipped: int) -> None:
        """Record a seek to the offset ``first``, and check the counts that it has returned."""
        self._simulation.log(f"a seek to {first} replays {replayed} and skips {skipped} messages")
        ahead = [self.histories[message] for message in retained_before if message.offset >= first]
        behind = [self.histories[message] for message in retained_before if message.offset < first]
        raced = set(retained_before).symmetric_difference(self._topic.retained)
        is_certain = not raced and not any(map(self._is_in_doubt, retained_before))
        expected = (sum(one.is_settled for one in ahead), sum(not one.is_settled for one in behind))
        if is_certain and (replayed, skipped) != expected:
            self._simulation.report("conservation/seek", f"a seek counts {replayed, skipped} instead of {expected}")
        for message in retained_before:
            self.histories.pop(message, None)
            self.histories[message].is_skipped = message.offset < first
        for message in raced:
            self.histories[message] = History(raced_seek=True)

    def _is_committed(self, attempt: Attempt) -> bool:
        """Return whether nothing has kept an attempt's outcome from the store."""
        worker = attempt.worker
        was_abandoned = attempt.ended_at > worker.drained_at - COMMIT_SECONDS
        had_fault = self._simulation.fleet.had_fault(worker, attempt.ended_at, attempt.ended_at + COMMIT_SECONDS)
        return not was_abandoned and not had_fault

    def begin(self, message: Message, attempt: Attempt, ahead: Sequence[Message] = ()) -> None:
        """Record an attempt. ``ahead`` has the messages before it in its batch."""
        self._simulation.log(f"{self.name} begins {message} after {attempt.tries} tries")
        history = self.histories[message]
        if history.is_skipped:
            self._simulation.report("conservation/seek", f"{self.name} begins {message}, which a seek has skipped")
        if not history.is_settled:
            self._check_order(message, ahead)
            self._check_retry(message, attempt)
            self._check_tries(message, attempt)
        if history.is_ignored and not attempt.worker.release.adds_kind:
            self._simulation.report("conservation/kind", f"{self.name} begins {message}, whose kind it ignores")
        is_paused = self._simulation.world.now > self.paused_at + COMMIT_SECONDS
        if is_paused and not self._simulation.fleet.had_fault(None, self.paused_at):
            self._simulation.report("steering/pause", f"{self.name} begins {message} while it is paused")
        history.attempts.append(attempt)

    def end(self, message: Message, attempt: Attempt, outcome: str) -> None:
        self._simulation.log(f"{self.name} has {outcome} {message}")
        attempt.outcome = outcome
        attempt.ended_at = self._simulation.world.now

    def _check_order(self, message: Message, ahead: Sequence[Message]) -> None:
        for other in self._topic.by_key[message.key]:
            is_waiting = other.precedes(message) and not other.is_deleted and not self.histories[other].is_settled
            if is_waiting and other not in ahead and not self._may_be_dead(other):
                self._simulation.report("order/key", f"{self.name} begins {message} before it has handled {other}")

    def _may_be_dead(self, message: Message) -> bool:
        """Return whether the group may have given up on a message. Its key proceeds before that is stored."""
        is_exhausted = any(
            attempt.tries + max(1, attempt.timeouts) >= self._max_tries for attempt in self.histories[message].attempts
        )
        return is_exhausted or message in self.to_skip

    def _check_retry(self, message: Message, attempt: Attempt) -> None:
        history = self.histories[message]
        for failed in filter(self._is_committed, history.ended("failed")):
            delay = failed.worker.release.retry_delay * RETRY_FACTOR**failed.tries
            due = failed.ended_at + (min(delay, ENDLESS_RETRY_SECONDS_MAX) if self._max_tries == math.inf else delay)
            if (early := due - self._simulation.world.now) > CLOCK_RESOLUTION_SECONDS:
                self._simulation.report("time/early", f"{self.name} retries {message} {early:.3f} s before it is due")
            if attempt.tries <= failed.tries:
                self._simulation.report("time/tries", f"{self.name} has forgotten a failed attempt of {message}")
        for returned in filter(self._is_committed, history.ended("release") + history.ended("nack")):
            if (early := returned.ended_at + message.delay - self._simulation.world.now) > CLOCK_RESOLUTION_SECONDS:
                self._simulation.report("time/early", f"{self.name} repeats {message} {early:.3f} s before it is due")

    def _check_tries(self, message: Message, attempt: Attempt) -> None:
        is_explained = attempt.tries <= self.histories[message].tries_used
        if not is_explained and not self._simulation.fleet.had_fault(None, 0):
            self._simulation.report("batches/tries", f"{self.name} has charged {message} with another's failure")

    def on_letter_events(self, events: list[Event]) -> None:
        for event in events:
            message = self._topic.published[event.kv.key.split(b"/")[3]]
            self._simulation.log(f"{self.name} dead-letters {message}")
            history = self.histories[message]
            history.is_dead = True
            may_have_crashed = self._simulation.fleet.had_fault(None, message.stored_at)
            is_exhausted = history.tries_used >= self._max_tries or (self._max_tries < math.inf and may_have_crashed)
            if not (is_exhausted or history.is_ignored or message in self.to_skip):
                self._simulation.report("time/dead", f"{self.name} dead-letters {message} before its last attempt")
            elif not history.is_ignored and self._is_bystander(message):
                self._simulation.report("crashes/bystander", f"{self.name} dead-letters {message} for another's crash")

    def _is_bystander(self, message: Message) -> bool:
        """Return whether nothing but another message's crashes can have used a message's attempts."""
        fleet = self._simulation.fleet
        has_own_cause = message.failures or message.hangs or message.crashes or message in self.to_skip
        has_only_crashes = len(fleet.faults) == sum(one.kills for one in self._topic.messages) > 0
        had_drain = any(message.stored_at <= worker.drained_at < math.inf for worker in fleet.workers)
        return has_only_crashes and not (has_own_cause or had_drain)
