"""A consumer group member that runs external programs, for ``kvctl topics consume``."""

from __future__ import annotations

import sys

from recipes._core.handlers.host import Host
from recipes.primitives.partitioner.partitioner import Partition
from recipes.pubsub.consumer_group.group_subscriber import Delivery, GroupSubscriber


class ProgramSubscriber(GroupSubscriber):
    """A member that keeps a shard until its in-flight messages are settled, because a program takes time to exit.

    The handler must limit this time once the claim is ``revoked``.
    """

    async def join(self) -> None:
        """Join the group, retrying while the cluster is unreachable."""
        await self._open_when_possible(Host())

    def claim_of(self, delivery: Delivery) -> Partition:
        """Return the claim on a message's shard. The program must not outlive it."""
        return delivery._shard.partition

    def _hand_over_seconds(self) -> float:
        return sys.maxsize
