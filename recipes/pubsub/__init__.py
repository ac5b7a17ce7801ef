"""Publish/subscribe: topics, retention, subscribers and consumer groups.

Each ``subscriber`` reads every message, whereas the members of a ``consumer_group`` share them.
Start with ``topic.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
