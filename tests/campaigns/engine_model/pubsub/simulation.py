"""Plays a script of the pub/sub scenario."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from recipes import Delivery
from recipes.errors import InUseError
from recipes.inventory.topics import lost_by_group, shards
from recipes.pubsub.consumer_group.seek import seek
from recipes.pubsub.keys import TopicKeys
from tests.campaigns.engine_model.fleet import Worker, new_service
from tests.campaigns.engine_model.pubsub.ledger import Attempt, GroupLedger, Message, TopicLedger
from tests.campaigns.engine_model.pubsub.script import MAX_TRIES, Downtime, Limits, Publish, Release, generate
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

LOSS_WARNING = re.compile(r"(trimmed|deleted|expired).* before .*handled")
LOSS_PROBLEM = "messages_lost"


class PubSub(Simulation):
    """A web process and another service publish, and the workers consume."""

    generate = staticmethod(generate)
    warm_up = Script(0, Release(limits=Limits(2, 800, 4)), (Publish(0, 4, failures=MAX_TRIES),))
    extra_slots = 1

    def __init__(self, script: Script, trace: Callable[[str], None] | None) -> None:
        super().__init__(script, trace)
        self._topic = TopicLedger(self)
        self._groups = [GroupLedger(self, self._topic, name) for name in script.release.groups]
        self._one_seek = asyncio.Lock()
        self._loss_warnings: list[str] = []
        self.network.observe(KEYS.messages, self._topic.on_events)
        for group in self._groups:
            self.network.observe(KEYS.dead_letters(group.name)[0], group.on_letter_events)

    # the application

    def declare(self, worker: Worker) -> Any:
        release = worker.release
        service = new_service(is_blocking=self.script.blocking, workers=worker.slot != WEB)
        service.topic(TOPIC, shards=release.shards, **(release.limits.arguments if release.limits else {}))
        options = {"max_tries": MAX_TRIES, "retry_delay": release.retry_delay, "concurrency": release.concurrency}
        for group in self._groups:
            service.subscribe(TOPIC, group=group.name, **options)(self._handler(worker, group))
        return service

    def _handler(self, worker: Worker, group: GroupLedger) -> Callable[..., object]:
        def plain(delivery: Delivery) -> None:
            with self._handling(worker, group, delivery) as seconds:
                current_thread().block(seconds)

        async def coroutine(delivery: Delivery) -> None:
            with self._handling(worker, group, delivery) as seconds:
                await asyncio.sleep(seconds)

        return plain if self.script.blocking else coroutine

    @contextmanager
    def _handling(self, worker: Worker, group: GroupLedger, delivery: Delivery) -> Iterator[float]:
        message = self._topic.messages[int(delivery.message.value.rstrip())]
        attempt = Attempt(worker, delivery.tries)
        group.begin(message, attempt)
        yield message.seconds
        fails = group.name == "billing" and len(group.histories[message].ended("failed")) < message.failures
        group.end(message, attempt, "failed" if fails else "handled")
        if fails:
            raise ValueError("as the script says")

    def on_warning(self, record: logging.LogRecord) -> None:
        super().on_warning(record)
        if getattr(record, "problem", None) == LOSS_PROBLEM or LOSS_WARNING.search(record.getMessage()):
            self._loss_warnings.append(record.getMessage())

    # the steps

    async def set_up(self) -> None:
        self._client = new_service("operator").client

    async def take(self, step: Step) -> None:
        match step:
            case Publish():
                await self._publish(step)
            case Downtime():
                for worker in self.fleet.running:
                    if worker.slot != WEB:
                        self.fleet.drain(worker, step.seconds)
                await asyncio.sleep(step.seconds / 2)
                if step.seek is not None:
                    await self._seek(self._groups[0], step.seek)
                await asyncio.sleep(step.seconds / 2)
            case _:
                await super().take(step)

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

    def _new_message(self, step: Publish, index: int) -> Message:
        messages = self._topic.messages
        key = f"customer {index % step.keys}" if step.keys else None
        messages.append(Message(len(messages), key, step.size, step.seconds, 0 if index else step.failures))
        return messages[-1]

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
        await self.wait_until(lambda: not any(group.waiting for group in self._groups), FINISH_SECONDS)
        await self.converge(self._differences, CONVERGE_SECONDS)
        for group in self._groups:
            warnings = [text for text in self._loss_warnings if group.name in text]
            if warnings and max(group.lost_range()) == 0:
                self.report("false alarm/log", f"{group.name} has lost nothing, but logs: {warnings[0]}")
        await self._check_limits_apply()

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
            if (problems := self.problems(worker)).keys() - {LOSS_PROBLEM}:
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
