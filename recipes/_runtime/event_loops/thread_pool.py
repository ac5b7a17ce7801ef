"""The threads on which an application's blocking functions run.

A function never waits for a thread: it gets the most recently idle one, or a new one. Starting a thread per call would
cost the loop as much as a request. ``ThreadPoolExecutor`` is unsuitable because its threads block process exit and
never time out when idle.

A function does not inherit the context variables of the previous one. ``threading.local`` state, such as a database
connection, is kept. After a failure, which may have broken that state, the thread exits. A thread that exits or stays
idle closes its Django connections.
"""

from __future__ import annotations

import atexit
import queue
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass

from recipes._runtime.django_connections import close_connections
from recipes._runtime.event_loops.concurrency import has_secondary_hub, new_latch, new_pool_wakeups, start_thread
from recipes._runtime.event_loops.forking import after_fork_in_child

IDLE_SECONDS = 2.0
"""A surplus thread exits after this much idle time, which also frees its ``threading.local`` state."""

EXIT_SECONDS_MAX = 1.0
"""How long process exit waits for an idle thread to leave gevent's hub, where another greenlet may keep it."""


class ThreadPool:
    """An unbounded pool of daemon threads.

    Args:
        name: The name of its threads.
        spare_threads: How many idle threads it keeps permanently.
    """

    def __init__(self, name: str, *, spare_threads: int) -> None:
        self._name = name
        self._spare_threads = spare_threads
        # These are the idle workers, oldest first. A thread claims a worker by removing it from this dict. Removal is
        # atomic, so no lock is needed.
        self._idle: dict[_Worker, bool] = {}
        after_fork_in_child(self._idle.clear)
        # Register the exit hook early, so that it runs late: `atexit` runs its hooks in reverse order of registration.
        atexit.register(self._end_threads_in_hubs)

    def run(self, function: Callable[[], bool], ended: Callable[[], None] = lambda: None) -> None:
        """Call a function on a dedicated thread, in an empty context.

        Under gevent, either function may be interrupted and called again.

        Args:
            function: Returns whether the thread may be reused. Must not raise.
            ended: Called afterwards, once the thread can accept the next function.

        Raises:
            RuntimeError: No thread can be started.
        """
        try:
            worker, _ = self._idle.popitem()
        except KeyError:
            worker = _Worker(self._idle, self._spare_threads)
            start_thread(worker.serve, self._name)
        worker.submit(_Job(function, ended))

    def _end_threads_in_hubs(self) -> None:
        """End the idle OS threads that wait in a gevent hub. They were started before the main thread's first call.

        The interpreter kills a thread that wakes up during its finalization. If that happens in a hub, greenlet crashes
        the process. These threads cannot wait natively instead, because that would stall the greenlets that a handler
        has spawned.
        """
        for worker in list(self._idle):
            if worker.waits_in_secondary_hub and self._idle.pop(worker, False):
                ended = new_latch()
                worker.submit(_Job(lambda: False, ended.release))
                ended.acquire(timeout=EXIT_SECONDS_MAX)


handler_threads = ThreadPool("recipes-work", spare_threads=0)
"""The pool for handlers. It keeps no idle threads, so a connection in a ``threading.local`` cannot go stale."""

callback_threads = ThreadPool("recipes-callbacks", spare_threads=4)
"""For listeners, change callbacks and validators. They run too rarely to find a thread unless some are kept."""


def on_pooled_thread() -> bool:
    """Return whether the caller runs on a thread of one of these pools."""
    return threading.current_thread().name in (handler_threads._name, callback_threads._name)


@dataclass
class _Job:
    """A function for a worker, and how far it has come."""

    function: Callable[[], bool]
    ended: Callable[[], None]
    succeeded: bool | None = None


class _Worker:
    """A pooled thread. A job stays queued until it has ended, so that :meth:`serve` can resume after an interrupt."""

    def __init__(self, idle: dict[_Worker, bool], spare_threads: int) -> None:
        self._idle = idle
        self._spare_threads = spare_threads
        self._jobs: deque[_Job] = deque()
        self._wakeups = new_pool_wakeups()
        self.waits_in_secondary_hub = False

    def submit(self, job: _Job) -> None:
        self._jobs.append(job)
        self._wakeups.put(None)

    def serve(self) -> None:
        self.waits_in_secondary_hub = has_secondary_hub()
        # Add a wakeup, because this method is restarted after an interrupt, and the interrupted wait may have consumed
        # one.
        self._wakeups.put(None)
        while self._wait():
            if self._jobs and not self._run_next():
                break
        close_connections()

    def _wait(self) -> bool:
        """Wait for a wakeup. Return False if the thread is no longer needed."""
        try:
            self._wakeups.get(timeout=IDLE_SECONDS)
        except queue.Empty:
            # If this worker is no longer listed as idle, another thread has just taken it, and a job is about to
            # arrive.
            if not self._idle.pop(self, False):
                return True
            if len(self._idle) >= self._spare_threads:
                return False
            # Closing database connections may block or fail, so do it while this worker is not listed as idle and
            # cannot get a job.
            close_connections()
            self._idle[self] = True
            self._wakeups.get()
        return True

    def _run_next(self) -> bool:
        job = self._jobs[0]
        if job.succeeded is None:
            job.succeeded = Context().run(job.function)
            if job.succeeded:
                self._idle[self] = True
        job.ended()
        del self._jobs[0]
        return job.succeeded
