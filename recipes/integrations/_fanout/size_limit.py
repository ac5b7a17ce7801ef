"""Trims the shared topic when the store runs short of space. Its declared limits alone would let it fill the store."""

from __future__ import annotations

from recipes._core.backlogs.decision import BACKLOG_MAX, Holding, limit_decision
from recipes._core.backlogs.limit import SAMPLE_BYTES, BacklogLimit, sample
from recipes.client.client import Client
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.topic import Topic


class SizeLimit(BacklogLimit):
    """Keeps as many messages as any topic without consumer groups may keep, and refuses none."""

    _first_credit = SAMPLE_BYTES // 8

    def __init__(self, client: Client, topic: Topic) -> None:
        self._topic = topic
        self._keys = TopicKeys(topic.name)
        super().__init__(client, f"topic {topic.name!r}", self._keys.messages)

    async def published(self, messages: int, size: int, offset: int) -> None:
        """Count stored messages, and trim the topic if a check is due. A failed check is left to the next one."""
        self.wrote(offset)
        if not self.admits(messages, size):
            await self.admit(messages, size, None)

    async def _check(self) -> None:
        [(messages, size)] = await sample(self._client, [self._keys.span(0, 1)])
        held = Holding(messages, size // max(1, messages), BACKLOG_MAX, has_groups=False, is_read=True)
        keep = limit_decision(self.gauge.space, held).keep
        if messages > keep:
            await self._topic.trim(keep=keep)
        self._conclude("", messages)
