"""Distributed cron: each scheduled time runs in one process.

Start with ``cron.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
