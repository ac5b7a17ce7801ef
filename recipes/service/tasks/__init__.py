"""The ``Task`` that ``@svc.task`` returns: enqueueing, arguments, stored schedules and warnings."""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
