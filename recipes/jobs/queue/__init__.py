"""The work queue: priorities, delays, leased claims, retries and dead letters.

Start with ``queue.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
