"""Stored schedules: data in the cluster that enqueues a call of a task at each scheduled time.

Start with ``scheduler.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
