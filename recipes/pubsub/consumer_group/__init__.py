"""Consumer groups: shards, committed offsets and dead letters.

Start reading at ``Shard._serve`` in :mod:`recipes.pubsub.consumer_group.shard`.

Shards are assigned to members by :mod:`recipes.primitives.partitioner.rebalancing`.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
