"""Where a new group with ``replay=False`` begins if an outage has kept its service's start from creating it.

The service was already running, and others may have reconnected and published before it. No revision from the time of
the start is known, so the publishers' clocks decide which messages came after it.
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
    """What the successive members of one subscription share.

    Attributes:
        time: When the service started without its group, or None once the group is known to exist.
    """

    time: datetime | None = None


async def offset_at(client: Client, keys: TopicKeys, time: datetime) -> int:
    """Return the offset after which the messages that are dated from a time on begin."""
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
