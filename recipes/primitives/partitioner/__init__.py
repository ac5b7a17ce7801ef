"""Partition assignment and rebalancing within a group.

Start with ``partitioner.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
