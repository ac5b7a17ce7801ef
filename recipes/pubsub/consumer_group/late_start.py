"""Finds the start of a new group with ``replay=False`` if an outage prevented its creation when the service started.

Publishers may reconnect before this service does, and the group must not miss their messages. No revision from the time
of the service's start is known, so the messages' timestamps decide which came after it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from recipes.client.client import Client
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.subscriber import to_message

PAGE_MESSAGES_FIRST = 64


@dataclass(slots=True)
class LateStart:
    """Remembers a failed creation of a group across the successive members of one subscription.

    Attributes:
        time: When the service started without its group, or None once the group is known to exist.
    """

    time: datetime | None = None


async def offset_at(client: Client, keys: TopicKeys, time: datetime) -> int:
    """Return the offset just before the first message that was published at ``time`` or later."""
    limit = PAGE_MESSAGES_FIRST
    while True:
        page = await client.range(
            keys.messages, prefix=True, sort_by="mod", descending=True, limit=limit, keys_only=True
        )
        messages = [to_message(keys, item) for item in page]
        later = [message for message in messages if message.published_at and message.published_at >= time]
        if not later:
            return page.revision
        if not page.more or later[-1] is not messages[-1]:
            return later[-1].offset - 1
        limit *= 4
