"""The process around a service: its signals, its exit and its application server.

Start with ``stop_signals.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
