"""Looks up in the store's history whether a gap held any unhandled message of one shard.

At the revision of the gap's last message, the store still had all messages above the floor of that time. That floor is
the next revision to read, and so on back to the start of the gap.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.errors import ClientError, is_transient
from recipes.pubsub.consumer_group.layout import Layout
from recipes.pubsub.consumer_group.losses.lost_messages import unhandled_among
from recipes.pubsub.consumer_group.offsets import LEFT_MAX
from recipes.pubsub.keys import Span
from recipes.pubsub.subscriber import Resync

REVISIONS_MAX = 16
"""How many past revisions are read for one gap. Each covers as many messages as the topic keeps."""


@dataclass(frozen=True, slots=True)
class ShardGap:
    """A gap in the key range of a shard, and the group's progress before the shard moved past it."""

    gap: Resync
    span: Span
    layout: Layout

    async def is_empty(self, client: Client) -> bool:
        """Return whether the history proves that the shard missed nothing. A compacted one proves nothing."""
        try:
            return await self._search(client)
        except ClientError as error:
            if is_transient(error):
                raise
            return False

    async def _search(self, client: Client) -> bool:
        keys = self.layout.keys
        first, end = self.span
        messages = partial(
            client.range, first, range_end=end, min_mod_revision=self.gap.after + 1, limit=LEFT_MAX, keys_only=True
        )
        revision = self.gap.trimmed
        remaining = {item.raw_key for item in await messages(revision=self.layout.revision, max_mod_revision=revision)}
        for _ in range(REVISIONS_MAX):
            page = await messages(revision=revision)
            deleted = [item for item in page if item.raw_key not in remaining]
            if page.more or unhandled_among(keys, self.layout.shards, deleted):
                return False
            buckets = Get(keys.buckets, prefix=True, keys_only=True, revision=revision)
            found = await client.txn(then=[Get(keys.floor, revision=revision), buckets])
            revision = keys.gone(found.range(0).first, found.range(1))
            if revision <= self.gap.after:
                return True
        return False
