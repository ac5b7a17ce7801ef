"""A service's topics, and its subscriptions to them.

Start with ``subscription.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
