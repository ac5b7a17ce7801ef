"""Keeps the application's process pools working after a SIGTERM to all of the server's processes.

systemd sends such a signal by default, and the requests in flight still need their pools. A pool's workers cannot
just ignore SIGTERM, because the pool ends them with ``terminate()``, for example after one of them has crashed.

Python does not tell a signal handler who sent the signal. So ``terminate()`` first sets a flag in memory that it shares
with the worker. ``multiprocessing`` has no public hook for that, so its private ones are used here.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing import context
from typing import Any

from recipes.service.handlers.handler_scope import is_in_handler

if sys.platform == "win32":  # It has no fork, and cannot import that module.
    Popen = object
else:
    from multiprocessing.popen_fork import Popen

_POOL_MODULES = {"concurrent.futures.process", "multiprocessing.pool", "multiprocessing.managers"}
"""The modules whose processes serve their parent, and are shut down when it exits."""


@contextmanager
def protecting_pools() -> Iterator[None]:
    """Make the pool workers that are forked during the block ignore a SIGTERM that is not from ``terminate()``."""
    process_class = getattr(context, "ForkProcess", None)
    if process_class is None:  # Windows
        yield
        return
    start_ordinary = process_class._Popen

    def start(process: Any) -> object:
        is_pool_worker = getattr(getattr(process, "_target", None), "__module__", None) in _POOL_MODULES
        # Whatever a task or a message handler forks has the default signal handlers, as under any other server.
        return _PoolWorker(process) if is_pool_worker and not is_in_handler() else start_ordinary(process)

    process_class._Popen = staticmethod(start)
    try:
        yield
    finally:
        process_class._Popen = staticmethod(start_ordinary)


class _PoolWorker(Popen):
    """Forks a pool's worker, and is the parent's handle on it."""

    def __init__(self, process: Any) -> None:
        self._parent_pid = os.getpid()
        self._is_terminated = mmap.mmap(-1, 1)
        process._target = partial(self._run, process._target)
        super().__init__(process)

    def terminate(self) -> None:
        self._is_terminated[0] = True
        super().terminate()

    def _run(self, target: Callable[..., object], /, *args: object, **kwargs: object) -> None:
        signal.signal(signal.SIGTERM, self._on_sigterm)
        target(*args, **kwargs)

    def _on_sigterm(self, number: int, _: object) -> None:
        # The parent differs if it has died, or if this process is a worker's child and has inherited the handler.
        if self._is_terminated[0] or os.getppid() != self._parent_pid:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
