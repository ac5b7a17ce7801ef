"""A private protobuf descriptor pool.

Other etcd clients (aetcd, etcd3, ...) register the same message names under different file names in protobuf's default
pool, which rejects duplicates. A private pool lets both be imported in one process.
"""

from __future__ import annotations

from google.protobuf import descriptor_pool

POOL = descriptor_pool.DescriptorPool()


def Default() -> descriptor_pool.DescriptorPool:  # noqa: N802 - generated modules call the pool module's name
    """Return the pool in which all messages of this package are registered."""
    return POOL
