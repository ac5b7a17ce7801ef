"""Objects that the application has created before ``serve``, and that would not work in a worker as they are.

A ``PeriodicCallback`` was started on an event loop that never runs. A ``ProcessPoolExecutor`` has queues that forked
workers would share, so one request could get the result of another. Nothing lists either kind of object, so the garbage
collector is asked for them, once.
"""

from __future__ import annotations

import gc
import sys
from typing import Any

from tornado.ioloop import PeriodicCallback


class InheritedObjects:
    """The periodic callbacks and process pools that exist now. Create it before the first fork."""

    def __init__(self) -> None:
        self._pool_class: Any = getattr(sys.modules.get("concurrent.futures.process"), "ProcessPoolExecutor", ())
        # Test the types, because `isinstance` would evaluate lazy objects such as Django's settings.
        found = [one for one in _all_objects() if issubclass(type(one), (PeriodicCallback, self._pool_class))]
        self._callbacks = [one for one in found if isinstance(one, PeriodicCallback)]
        self._pools = [one for one in found if isinstance(one, self._pool_class)]

    def renew_pools(self) -> None:
        """Give this forked process its own queues and workers in each pool that has not been shut down."""
        # A pool has no public way to reset it, or to read its arguments.
        for pool in self._pools:
            if not getattr(pool, "_shutdown_thread", True):
                arguments = (pool._max_workers, pool._mp_context, pool._initializer, pool._initargs)
                self._pool_class.__init__(pool, *arguments, max_tasks_per_child=pool._max_tasks_per_child)

    def restart_callbacks(self) -> None:
        """Move each started callback to the running event loop, unless its own loop runs or was closed."""
        for callback in self._callbacks:
            loop = getattr(getattr(callback, "io_loop", None), "asyncio_loop", None)
            if loop is not None and callback.is_running() and not (loop.is_running() or loop.is_closed()):
                callback.stop()
                callback.start()


def _all_objects() -> list[Any]:
    # An application may call `gc.freeze()` before its fork, to share more memory. That hides its objects.
    is_frozen = gc.get_freeze_count() > 0
    gc.unfreeze()
    objects = gc.get_objects()
    if is_frozen:
        gc.freeze()
    return objects
