"""Consumer groups: shards, committed offsets and dead letters.

Shards are assigned to members by :mod:`recipes.primitives.partitioner.rebalancing`.
"""
