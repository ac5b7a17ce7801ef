"""Smaller building blocks: barriers, counters, STM, cache, group membership, partitioning and rate limiting.

Start with ``counter.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
