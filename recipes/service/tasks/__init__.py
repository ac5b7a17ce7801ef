"""The ``Task`` that ``@svc.task`` returns: enqueueing, arguments, stored schedules and warnings.

Start with ``task.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
