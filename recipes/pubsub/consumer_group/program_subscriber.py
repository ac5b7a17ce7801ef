"""A member of a consumer group whose handlers are programs, for ``kvctl topics consume``."""

from __future__ import annotations

import sys

from recipes.primitives.partitioner.partitioner import Partition
from recipes.pubsub.consumer_group.group_subscriber import Delivery, GroupSubscriber


class ProgramSubscriber(GroupSubscriber):
    """A member that keeps a shard until its messages in hand are settled, since a program takes time to end.

    It is the handler that limits this time, once the claim is ``revoked``.
    """

    async def join(self) -> None:
        """Join the group; wait for servers that are away."""
        await self._open_when_possible()

    def claim_of(self, delivery: Delivery) -> Partition:
        """Return the claim of a message's shard, which its program must not outlive."""
        return delivery._shard.partition

    def _hand_over_seconds(self) -> float:
        return sys.maxsize
