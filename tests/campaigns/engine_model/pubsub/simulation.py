"""Plays a script of the pub/sub scenario."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from pydantic import BaseModel

from kvserver.proto.kv_pb2 import Event
from recipes import Delivery
from recipes.ctl.inventory.backlogs.topics import lost_by_group, shards
from recipes.errors import InUseError, RecipeError
from recipes.primitives.keys import ASSIGNMENT, MEMBERS
from recipes.pubsub.consumer_group.admin.seek import seek
from recipes.pubsub.consumer_group.admin.steering import pause_group, resume_group, skip_message
from recipes.pubsub.consumer_group.offsets import LEFT_MAX
from recipes.pubsub.consumer_group.shard_state import backlog
from recipes.pubsub.keys import SHARDS, TopicKeys
from tests.campaigns.engine_model.fleet import Worker, new_service
from tests.campaigns.engine_model.pubsub.calls import Call, CallLedger
from tests.campaigns.engine_model.pubsub.ledger import KINDS, Attempt, GroupLedger, Message, TopicLedger, worker_of
from tests.campaigns.engine_model.pubsub.script import (
    BUSY_ISOLATION_SECONDS,
    ISOLATION_SECONDS,
    MAX_TRIES,
    POISON,
    Burst,
    Downtime,
    Limits,
    Pause,
    Publish,
    Release,
    Skip,
    episode,
    generate,
)
from tests.campaigns.engine_model.request_faults import Change
from tests.campaigns.engine_model.script import Script, Step
from tests.campaigns.engine_model.simulation import Simulation
from tests.campaigns.engine_model.world import current_thread

TOPIC = "orders"
KEYS = TopicKeys(TOPIC)

WEB = 0
"""The slot of the web process, which publishes and runs no handlers."""

FINISH_SECONDS = 240.0
"""More than the longest script's handlers and retries need."""

CONVERGE_SECONDS = 30.0

SKIP_SECONDS = 2.0

STUCK_SECONDS = 4.0

LOSS_WARNING = re.compile(r"(trimmed|deleted|expired).* before .*handled")
LOSS_PROBLEM = "messages_lost"

PARKED_LOG = "a shard has parked a key"

GIVE_UP_WARNING = "is still running, but its keys proceed"


class Placed(BaseModel):
    kind: Literal["placed"]


class Paid(BaseModel):
    kind: Literal["paid"]


class Audited(BaseModel):
    kind: Literal["audited"]


def _unfinished(group: GroupLedger, messages: Sequence[Message]) -> list[Message]:
    return [one for one in messages if not (group.histories[one].is_settled or one.is_deleted)]


class PubSub(Simulation):
    """A web process and another service publish, and the workers consume."""

    generate = staticmethod(generate)
    episode = staticmethod(episode)
    warm_up = Script(0, Release(limits=Limits(2, 800, 4), matches_kinds=True), (Publish(0, 4, failures=MAX_TRIES),))
    extra_slots = 1
    expected_problems = frozenset({LOSS_PROBLEM})

    def __init__(self, script: Script, trace: Callable[[str], None] | None) -> None:
        super().__init__(script, trace)
        self._topic = TopicLedger(self)
        self._groups = [GroupLedger(self, self._topic, name) for name in script.release.groups]
        self._calls = {group: CallLedger(self, group) for group in self._groups}
        self._last_call_ends_at = 0.0
        self._one_seek = asyncio.Lock()
        self._one_pause = asyncio.Lock()
        self._loss_warnings: list[str] = []
        self._has_parked = False
        self.network.observe(KEYS.groups, self._on_record_events)
        self.network.observe(KEYS.messages, self._topic.on_events)
        for group in self._groups:
            self.network.observe(KEYS.dead_letters(group.name)[0], group.on_letter_events)
            self.network.observe(KEYS.messages, group.on_message_events)
            self.network.observe(KEYS.partitions(group.name) + MEMBERS, partial(self._on_member_events, group))
            self.network.observe(KEYS.partitions(group.name) + ASSIGNMENT, self._calls[group].on_assignment_events)

    def _on_record_events(self, events: list[Event]) -> None:
        if not self._has_parked and any(b'"parked": {' in event.kv.value for event in events):
            self._has_parked = True
            self.log(PARKED_LOG)

    # group membership

    def _on_member_events(self, group: GroupLedger, events: list[Event]) -> None:
        for event in events:
            worker = worker_of(self, event.kv.key.decode().rpartition("/")[2])
            if event.type == Event.PUT:
                group.add_member(worker)
            else:
                group.remove_member(worker)

    def on_started(self, worker: Worker) -> None:
        """A worker's kinds count from the end of its start, even if it has not joined yet."""
        if worker.slot != WEB and worker.is_serving and not self.fleet.had_fault(worker, worker.created_at):
            for group in self._groups:
                group.add_member(worker)

    def on_exit(self, worker: Worker, culprit: object) -> None:
        for group in self._groups:
            group.remove_member(worker)

    # the application

    def declare(self, worker: Worker) -> Any:
        release = worker.release
        service = new_service(is_blocking=self.script.blocking, workers=worker.slot != WEB)
        service.topic(TOPIC, shards=release.shards, **(release.limits.arguments if release.limits else {}))
        options = {name: getattr(release, name) for name in ("max_tries", "retry_delay", "concurrency", "batch")}
        if release.matches_kinds:
            options["match"] = "kind"
        for group in self._groups:
            for handler in self._handlers(worker, group):
                service.subscribe(TOPIC, group=group.name, timeout=release.timeout, **options)(handler)
        return service

    def _handlers(self, worker: Worker, group: GroupLedger) -> list[Callable[..., object]]:
        def plain(deliveries: list[Delivery]) -> None:
            with self._handling(worker, group, deliveries) as (seconds, attempts):
                current_thread().block(seconds)
                for give_back in self._give_back(group, deliveries, attempts):
                    give_back()
            if not worker.is_alive:
                current_thread().block(None)

        async def coroutine(deliveries: list[Delivery]) -> None:
            with self._handling(worker, group, deliveries) as (seconds, attempts):
                await asyncio.sleep(seconds)
                for give_back in self._give_back(group, deliveries, attempts):
                    await give_back()
            if not worker.is_alive:
                await asyncio.Future()

        def plain_single(delivery: Delivery) -> None:
            plain([delivery])

        async def single(delivery: Delivery) -> None:
            await coroutine([delivery])

        def plain_placed(event: Placed, delivery: Delivery) -> None:
            plain([delivery])

        async def placed(event: Placed, delivery: Delivery) -> None:
            await coroutine([delivery])

        def paid(event: Paid, delivery: Delivery) -> None:
            plain([delivery])

        def paid_or_audited(event: Paid | Audited, delivery: Delivery) -> None:
            plain([delivery])

        is_blocking = self.script.blocking or worker.release.timeout is not None
        if worker.release.matches_kinds:
            return [plain_placed if is_blocking else placed, paid_or_audited if worker.release.adds_kind else paid]
        if worker.release.batch is not None:
            return [plain if is_blocking else coroutine]
        return [plain_single if is_blocking else single]

    def _give_back(
        self, group: GroupLedger, deliveries: list[Delivery], attempts: list[Attempt]
    ) -> Iterator[Callable[[], Any]]:
        """Yield what a handler calls for the messages that depend on others which it has not had yet."""
        held_keys = set()
        for delivery, attempt in zip(deliveries, attempts, strict=True):
            message = self._topic.message_of(delivery.message.value)
            if message.key in held_keys:
                group.end(message, attempt, "split")
            elif _unfinished(group, message.awaited):
                held_keys.add(message.key)
                # The library ignores what a call does after its timeout.
                group.end(message, attempt, "split" if attempt.is_late else message.returned_by)
                yield partial(getattr(delivery, message.returned_by), delay=message.delay)

    @contextmanager
    def _handling(
        self, worker: Worker, group: GroupLedger, deliveries: list[Delivery]
    ) -> Iterator[tuple[float, list[Attempt]]]:
        messages = [self._topic.message_of(delivery.message.value) for delivery in deliveries]
        seconds = max(self._duration(group, message) for message in messages)
        timeouts = int(seconds / (worker.release.timeout or math.inf))
        attempts = [
            Attempt(worker, one.tries, timeouts if len(messages) == 1 else 0, timeouts > 0) for one in deliveries
        ]
        for place, message in enumerate(messages):
            group.begin(message, attempts[place], messages[:place])
        call = self._calls[group].begin(worker, dict(zip(messages, attempts, strict=True)))
        self._last_call_ends_at = max(self._last_call_ends_at, self.world.now + seconds)
        yield seconds, attempts
        culprit = next((message for message in messages if message.kills < message.crashes), None)
        if group.name == "billing" and culprit is not None:
            self.log(f"{culprit} kills its process")
            culprit.kills += 1
            call.crashed_at = self.world.now
            self.fleet.kill(worker)
        else:
            call.attempts = {one: attempt for one, attempt in call.attempts.items() if attempt.outcome == "unfinished"}
            self._end_call(group, call, is_late=timeouts > 0, is_alone=len(messages) == 1)

    def _duration(self, group: GroupLedger, message: Message) -> float:
        may_hang = self.script.release.timeout is not None and not group.histories[message].attempts
        return message.hangs if may_hang and message.hangs else message.seconds

    def _end_call(self, group: GroupLedger, call: Call, *, is_late: bool, is_alone: bool) -> None:
        is_poisoned = any(len(group.histories[one].ended("failed")) < one.failures for one in call.attempts)
        fails = group.name == "billing" and is_poisoned
        if not fails and not is_late:
            outcome = "handled"
        elif not is_alone:
            outcome = "split"
        else:
            outcome = "late" if is_late else "failed"
        for message, attempt in call.attempts.items():
            group.end(message, attempt, outcome)
        if fails:
            raise ValueError("as the script says")
        self._calls[group].take_effect(call)

    def on_warning(self, record: logging.LogRecord) -> None:
        super().on_warning(record)
        if GIVE_UP_WARNING in record.getMessage():
            [group] = [one for one in self._groups if one.name == record.group]
            self._calls[group].give_up_warnings.append(record.getMessage())
        if getattr(record, "problem", None) == LOSS_PROBLEM or LOSS_WARNING.search(record.getMessage()):
            self._loss_warnings.append(record.getMessage())

    def reserved_for_owners(self, changes: list[Change]) -> list[Change]:
        """Only the owner of a shard may store its offsets and its dead letters.

        A change of the number of shards needs no lease. It requires that no shard is claimed and no offset has moved.
        """
        counts = {KEYS.shard_count(group.name) for group in self._groups}
        if any(change.key in counts for change in changes):
            return []
        offsets = [KEYS.group(group.name) + SHARDS for group in self._groups]
        letters = [KEYS.dead_letters(group.name)[0] for group in self._groups]
        return [change for change in changes if change.key.startswith((*offsets, *letters))]

    # the steps

    async def set_up(self) -> None:
        backlog.LEFT_MAX = self.script.release.left_max
        self._client = new_service("operator").client

    async def take(self, step: Step) -> None:
        match step:
            case Publish():
                await self._publish(step)
            case Burst():
                await self._burst(step)
            case Downtime():
                for worker in self.fleet.running:
                    if worker.slot != WEB:
                        self.fleet.drain(worker, step.seconds)
                await asyncio.sleep(step.seconds / 2)
                if step.seek is not None:
                    await self._seek(self._groups[0], step.seek)
                await asyncio.sleep(step.seconds / 2)
            case Pause():
                await self._pause(self._groups[0], step.seconds)
            case Skip():
                waiting = self._groups[0].waiting
                if message := next((one for one in waiting if one.failures), None) or next(iter(waiting), None):
                    await self._skip(self._groups[0], message)
            case _:
                await super().take(step)

    async def _pause(self, group: GroupLedger, seconds: float) -> None:
        async with self._one_pause:
            try:
                await pause_group(self._client, KEYS, group.name, "operator")
            except RecipeError as error:
                self.log(f"the pause is rejected: {error}")
                return
            group.paused_at = self.world.now
            await asyncio.sleep(seconds)
            group.paused_at = math.inf
            await resume_group(self._client, KEYS, group.name)

    async def _skip(self, group: GroupLedger, message: Message) -> None:
        group.to_skip.add(message)
        try:
            self.log(f"{message} {(await skip_message(self._client, KEYS, group.name, message.id)).outcome.value}")
        except RecipeError as error:
            self.log(f"the skip is rejected: {error}")

    async def _seek(self, group: GroupLedger, place: str) -> None:
        async with self._one_seek:
            if any(worker.slot != WEB for worker in self.fleet.running):
                return
            retained = self._topic.retained
            middle = retained[len(retained) // 2].offset if retained else 0
            try:
                result = await seek(self._client, KEYS, group.name, middle if place == "middle" else place)
            except InUseError:
                self.log("the seek is rejected, since a member's lease is still alive")
            else:
                group.note_seek({"oldest": 0, "middle": middle, "newest": math.inf}[place], retained, *result)

    async def _publish(self, step: Publish) -> None:
        messages = [self._new_message(step, index) for index in range(step.count)]
        importer = new_service("importer") if step.is_foreign else None
        for batch in [messages] if step.is_batch else [[message] for message in messages]:
            web = self.fleet.worker(WEB)
            if importer is not None:
                await self._send(importer, lambda request: request(), batch)
            elif web.is_serving:
                await web.run(self.succeeds(self._send(web.service, web.call, batch)))
            await asyncio.sleep(step.every)

    async def _burst(self, step: Burst) -> None:
        troubles = [step.trouble] * (step.count * step.backlog) + [None] * step.healthy
        if step.is_spread:
            self.world.rng.shuffle(troubles)
        messages = []
        healthy: list[Message] = []
        first = len(self._topic.messages)
        for number, trouble in enumerate(troubles, first):
            key = (
                f"visitor {number}"
                if trouble is None
                else f"stuck {first + (len(messages) - len(healthy)) % step.count}"
            )
            message = Message(number, key, 0, 0.01, delay=step.delay, fixed_kind=KINDS[0])
            if trouble is None:
                healthy.append(message)
            elif trouble == "fails":
                message.failures = POISON
            elif trouble == "new kind":
                message.fixed_kind = KINDS[-1]
            else:
                message.returned_by = trouble
                message.awaited = healthy
            messages.append(message)
        self._topic.messages += messages
        importer = new_service("importer")
        # Until its healthy messages are published, a stuck key stays parked, and meets the script's next steps.
        is_alone = self.script.release.left_max == LEFT_MAX
        healthy_from = len(messages) if is_alone else messages.index(healthy[-1]) // step.txn * step.txn
        for start in range(0, len(messages), step.txn):
            if start == healthy_from:
                await asyncio.sleep(STUCK_SECONDS)
            await self._send(importer, lambda request: request(), messages[start : start + step.txn])
        await self._check_isolation(self._groups[0], healthy, ISOLATION_SECONDS if is_alone else BUSY_ISOLATION_SECONDS)

    async def _check_isolation(self, group: GroupLedger, healthy: list[Message], seconds: float) -> None:
        """The time counts from the end of the last fault."""
        late = partial(_unfinished, group, healthy)
        while not await self.wait_until(lambda: not late(), seconds):
            if not self.fleet.had_fault(None, self.world.now - seconds):
                self.report("isolation/delay", f"{len(late())} of {len(healthy)} healthy messages wait for other keys")
                # Clear the list, so that the messages that wait for these healthy ones can finish and the run can end.
                healthy.clear()
                return

    def _new_message(self, step: Publish, index: int) -> Message:
        messages = self._topic.messages
        key = f"customer {index % step.keys}" if step.keys else None
        message = Message(len(messages), key, step.size, step.seconds)
        if index == step.failing % step.count:
            message = replace(message, failures=step.failures, hangs=step.hangs, crashes=step.crashes)
        messages.append(message)
        return message

    async def _send(self, service: Any, call: Callable[[Any], Any], batch: list[Message]) -> None:
        if len(batch) == 1:
            await call(partial(service.publish, TOPIC, batch[0].payload, key=batch[0].key))
        else:
            prepared = [await call(partial(service.prepare_publish, TOPIC, one.payload, key=one.key)) for one in batch]
            await call(partial(service.client.txn, then=prepared))
        if not all(message.offset for message in batch):
            self.report("conservation/publish", f"{batch} is acknowledged, but not stored")

    # the outcome

    async def check_outcome(self) -> None:
        await self.wait_for_fleet()
        is_endless = self.script.release.max_tries is None
        skipping = asyncio.create_task(self._skip_poison(self._groups[0])) if is_endless else None
        await self.wait_until(lambda: not any(group.waiting for group in self._groups), FINISH_SECONDS)
        # Wait for the last handler call to end, because an abandoned thread may still have an effect.
        await asyncio.sleep(self._last_call_ends_at - self.world.now)
        # A member also retries messages that have since been deleted. The ledger does not wait for those, so allow
        # extra time.
        await self.converge(self._differences, FINISH_SECONDS if is_endless else CONVERGE_SECONDS)
        if skipping is not None:
            skipping.cancel()
        for group in self._groups:
            self._calls[group].check_crashed_batches()
            warnings = [text for text in self._loss_warnings if group.name in text]
            if warnings and max(group.lost_range()) == 0:
                self.report("false alarm/log", f"{group.name} has lost nothing, but logs: {warnings[0]}")
        await self._check_limits_apply()

    async def _skip_poison(self, group: GroupLedger) -> None:
        """Skip each message that would be retried forever, once it has failed."""
        while True:
            for message, history in list(group.histories.items()):
                keeps_failing = message.failures == POISON and history.ended("failed")
                if (keeps_failing or message.kills > MAX_TRIES) and not history.is_dead:
                    await self._skip(group, message)
            await asyncio.sleep(SKIP_SECONDS)

    async def _differences(self) -> dict[str, str]:
        """Compare the ledger with what ``kvctl topics`` and ``svc.health()`` show."""
        found = {}
        states = await shards(self._client, KEYS)
        lost = await lost_by_group(self._client, KEYS, self.script.release.groups)
        for group in self._groups:
            own = [state for state in states if state.group == group.name]
            if waiting := sum(state.waiting for state in own):
                found["progress/finish"] = f"{group.name} still has {waiting} waiting messages"
            elif group.waiting:
                found["conservation/skipped"] = f"{group.name} has skipped {group.waiting}"
            if len(own) != self.fleet.release.shards:
                found["convergence/shards"] = f"{group.name} has {len(own)} shards"
            right = group.lost_range()
            if lost[group.name] < min(right):
                found["conservation/lost"] = f"{group.name} counts {lost[group.name]} lost messages of {min(right)}"
            if lost[group.name] > max(right):
                found["false alarm/lost"] = f"{group.name} counts {lost[group.name]} lost messages of {max(right)}"
        for worker in self.fleet.running:
            if (problems := self.problems(worker)).keys() - self.expected_problems:
                found["false alarm/problem"] = f"{worker.name} has {problems}"
        return found

    async def _check_limits_apply(self) -> None:
        """Limits this small are enforced at each publish. The oldest batch is kept whole."""
        limits = self.fleet.release.limits
        if limits is None:
            return
        await self._publish(Publish(0, is_foreign=True))
        await self._publish(Publish(0))
        record = await self._client.get(KEYS.policy)
        if record is None or not limits.arguments.items() <= json.loads(record.value).items():
            self.report("convergence/policy", f"the store has {record and record.text} instead of {limits}")
        retained = self._topic.retained
        newer = [message for message in retained if message.offset > retained[0].offset]
        if limits.keep_messages is not None and len(newer) > limits.keep_messages:
            self.report("convergence/limits", f"the topic still has {len(retained)} messages")
        if limits.keep_bytes is not None and sum(message.size for message in newer) > 1.1 * limits.keep_bytes:
            self.report("convergence/limits", f"the topic still has {sum(one.size for one in retained)} bytes")
