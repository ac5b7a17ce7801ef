"""Background jobs: queues, worker pools, cron jobs and run-once tasks."""

from recipes._base.moved_modules import forward_moved

__getattr__ = forward_moved(__name__)
