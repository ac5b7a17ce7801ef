"""Background jobs: queues, worker pools, cron jobs and run-once tasks.

Start with ``queue/queue.py``.
"""

from recipes._base.moved_modules import forward_released

__getattr__ = forward_released(__name__)
