"""The default limit of a service's topics: messages that every consumer group has handled get little of the store.

Unhandled messages are left to the topic's other limits, and a topic without consumer groups has no handled messages.

Trimming raises the floor, which an idle shard's offset may be below although it has missed nothing. So each such trim
also writes ``topics.buckets/<topic>/handled/live``: the floor as of the last trim that was not restricted to handled
messages. That key is valid only while it has the floor's mod revision.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from recipes._base.loggers import get_logger
from recipes._core.store_quota import store_quota
from recipes.client.client import Client
from recipes.client.types import KeyValue

logger = get_logger("recipes.topic.retention")

HANDLED_BYTES_MAX = 16 * 1024 * 1024
HANDLED_QUOTA_SHARE = 0.05
"""Handled messages are kept up to that size, or up to this share of the server's quota if that is less."""

MESSAGE_OVERHEAD_BYTES = 300
"""What a message takes in a server's memory besides its value."""


class HandledLimit:
    """Converts the size limit into a number of messages, from the sizes of those that this process publishes."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._bytes_max = 0
        self._messages = 0
        self._bytes = 0
        self._checked_bytes = 0

    def count(self, messages: int, size: int) -> None:
        """Count published messages and the bytes of their values."""
        self._messages += messages
        self._bytes += size + messages * MESSAGE_OVERHEAD_BYTES

    @property
    def is_due(self) -> bool:
        """Whether a tenth of the limit was published since :meth:`messages_kept`, or that was never called."""
        return self._bytes - self._checked_bytes > self._bytes_max // 10

    async def messages_kept(self) -> int:
        """Return how many of the newest messages to keep although they are handled."""
        self._checked_bytes = self._bytes
        if not self._bytes_max:
            self._bytes_max = await self._read_limit()
        return max(1, self._bytes_max * self._messages // max(1, self._bytes))

    async def _read_limit(self) -> int:
        quota = await store_quota(self._client)
        return min(HANDLED_BYTES_MAX, int(quota * HANDLED_QUOTA_SHARE))


def only_handled(oldest: Sequence[KeyValue], unhandled: set[int], *, skips: bool) -> list[KeyValue]:
    """Return the messages before the first unhandled offset; with ``skips``, also the handled ones after it."""
    handled: list[KeyValue] = []
    for offset, batch in groupby(oldest, key=lambda item: item.mod_revision):
        if offset not in unhandled:
            handled += batch
        elif not skips:
            break
    return handled


def unrestricted_floor(floor: KeyValue | None, marker: KeyValue | None) -> int:
    """Return the highest offset that was trimmed whether or not it was handled."""
    if floor is None:
        return 0
    return int(marker.value if marker is not None and marker.mod_revision == floor.mod_revision else floor.value)
