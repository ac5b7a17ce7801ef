"""Publish/subscribe: topics, retention, subscribers and consumer groups."""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
