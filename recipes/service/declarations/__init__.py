"""The functions behind the decorators of ``BaseService``. Each adds a handler's record and its loop to the runtime.

Start with ``tasks.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
