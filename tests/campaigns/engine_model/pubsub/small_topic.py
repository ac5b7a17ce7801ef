"""The pub/sub scenario without declared limits, on a topic that a few unhandled messages fill.

Every acknowledged publish must reach every group, and a refused one must store nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from recipes import TopicFullError
from recipes._core.backlogs import decision
from recipes.pubsub import retention
from tests.campaigns.engine_model.pubsub.ledger import Message
from tests.campaigns.engine_model.pubsub.script import Burst, Downtime, Publish
from tests.campaigns.engine_model.pubsub.simulation import PubSub
from tests.campaigns.engine_model.script import Deploy, Script, Step

CAPACITY = 10

DOWNTIME_SECONDS = 6


class SmallTopic(PubSub):
    """Each script ends with a downtime of all members, during which more is published than fits."""

    expected_problems = frozenset({"topic_backlog"})

    @classmethod
    def script_of(cls, seed: int) -> Script:
        script = super().script_of(seed)
        steps = [_adapt(step) for step in script.steps if not isinstance(step, Burst)]
        end = max((step.at for step in steps), default=0) + 1
        steps += [Downtime(end, DOWNTIME_SECONDS), Publish(end + 1, count=2 * CAPACITY, every=0.4, keys=3)]
        return replace(script, release=replace(script.release, limits=None), steps=tuple(steps))

    async def set_up(self) -> None:
        decision.BACKLOG_MAX = CAPACITY
        retention.TRIM_EVERY_MAX = 1
        self._topic.may_delete = self._is_settled_everywhere
        await super().set_up()

    def _is_settled_everywhere(self, message: Message) -> bool:
        return all(group.histories[message].is_settled for group in self._groups)

    async def _send(self, service: Any, call: Callable[[Any], Any], batch: list[Message]) -> None:
        try:
            await super()._send(service, call, batch)
        except TopicFullError:
            self.log(f"{batch} is refused")
            if any(message.offset for message in batch):
                self.report("conservation/publish", f"{batch} is refused, but stored")


def _adapt(step: Step) -> Step:
    """Return the step without declared limits, and without a seek, which would replay handled messages."""
    if isinstance(step, Deploy):
        return replace(step, release=replace(step.release, limits=None))
    return replace(step, seek=None) if isinstance(step, Downtime) else step
