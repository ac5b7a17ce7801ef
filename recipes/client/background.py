"""The process's background loop: one daemon thread with an event loop, started when first needed.

What must go on while the application's own loop is blocked lives there: keeping leases alive, and everything of
``recipes.sync``. After a fork the child starts its own.

When the process ends, whoever asked for it is given a moment to put things in order. ``atexit`` tells of the end,
except in children of ``multiprocessing`` and celery, which leave by ``os._exit``; these tell in ways of their own.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ParamSpec, Protocol, TypeVar
from weakref import WeakSet

from recipes.client.forking import Origin, after_fork_in_child, is_fork_unnoticed, keep, notice_fork

P = ParamSpec("P")
T = TypeVar("T")

logger = logging.getLogger(__name__)

CLEANUP_ROUNDS = 5
"""How many times what still runs at the end of the process is cancelled."""

STOP_SECONDS_MAX = 2.0
"""How long the end of the process waits for what is put in order."""


class Ending(Protocol):
    """Something that has to be put in order before the process ends."""

    async def end(self) -> None:
        """Do so; on the background loop."""
        ...


class _NoIdleThreads(ThreadPoolExecutor):
    """Looks up names and writes files on threads that end with their job.

    A child that was forked without Python's hooks would wait at its end, for ever, for an idle thread of its parent.
    """

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        executor = ThreadPoolExecutor(1, "recipes-blocking")
        try:
            return executor.submit(function, *args, **kwargs)
        finally:
            executor.shutdown(wait=False)


_lock = threading.RLock()
_started: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
_endings: WeakSet[Ending] = WeakSet()
_process_ends = False
_child_end_arranged = False
_origin = Origin()


def background_loop() -> asyncio.AbstractEventLoop:
    """Return the process's background loop, starting it if need be; for any thread, and for a signal's handler."""
    global _started
    notice_fork()
    started = _started
    if started is not None:
        return started[0]
    with _lock:
        if _started is None:
            loop = asyncio.new_event_loop()
            loop.set_default_executor(_NoIdleThreads())
            thread = threading.Thread(target=_serve, args=(loop,), name="recipes-background", daemon=True)
            thread.start()
            if _started is None:
                _started = (loop, thread)
                if _is_uwsgi_master():
                    from recipes.client.uwsgi_master import park_during_forks

                    park_during_forks(loop)
            else:  # a signal's handler was faster, within this very thread
                loop.call_soon_threadsafe(loop.stop)
        return _started[0]


def _is_uwsgi_master() -> bool:
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return worker_id is not None and worker_id() == 0


def post(function: Callable[[T], object], argument: T) -> None:
    """Have ``function(argument)`` called on the background loop, if there still is one; for collectors."""
    started = _started
    if started is not None:
        try:
            started[0].call_soon_threadsafe(function, argument)
        except RuntimeError:
            logger.debug("the background loop has ended")


def on_background_thread() -> bool:
    """Return whether the caller runs on the background loop's thread."""
    started = _started
    # A thread of a child may get the number, and so the identity, of the parent's background thread.
    return started is not None and started[1] is threading.current_thread() and not is_fork_unnoticed()


def process_ends() -> bool:
    """Return whether the process is ending, and the background loop with it."""
    return _process_ends


def end_with_process(thing: Ending) -> None:
    """Have ``await thing.end()`` run when the process ends, if the thing still lives then."""
    _endings.add(thing)
    _arrange_end_of_child()


def _after_fork() -> None:
    """Forget the parent's thread, which is not in this process, and a lock that another thread may have held."""
    global _child_end_arranged, _lock, _started
    _child_end_arranged = False
    _lock = threading.RLock()
    if _started is not None:
        keep((_started, asyncio.all_tasks(_started[0])))
    _started = None
    _endings.clear()


after_fork_in_child(_after_fork)


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    asyncio.set_event_loop(loop)
    try:
        loop.run_forever()
        for _ in range(CLEANUP_ROUNDS):
            # A task that is cancelled may begin another one, to give up what it holds.
            tasks = asyncio.all_tasks(loop)
            if not tasks:
                break
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.wait(tasks))
    finally:
        loop.close()


def _arrange_end_of_child() -> None:
    """Have the end of a child told where ``atexit`` is not asked; to be called when the child runs its own code."""
    global _child_end_arranged
    processes, celery = sys.modules.get("multiprocessing.process"), sys.modules.get("celery.signals")
    is_child = _origin.is_parent or (processes is not None and processes.parent_process() is not None)
    if _child_end_arranged or not is_child:
        return
    _child_end_arranged = True
    if processes is not None:
        from multiprocessing.util import Finalize

        Finalize(None, _stop, exitpriority=0)  # after the application's own, which have higher ones
    if celery is not None:
        celery.worker_process_shutdown.connect(_stop_with_celery, weak=False)


def _stop_with_celery(**_: object) -> None:
    _stop()


async def _end_all() -> None:
    things = list(_endings)
    for outcome in await asyncio.gather(*(thing.end() for thing in things), return_exceptions=True):
        if isinstance(outcome, Exception):
            logger.warning("at the end of the process: %r", outcome)


@atexit.register
def _stop() -> None:
    global _process_ends
    if _process_ends:
        return
    _process_ends = True
    if _started is None or _started[0].is_closed() or is_fork_unnoticed():
        return
    loop, thread = _started
    ending = asyncio.run_coroutine_threadsafe(_end_all(), loop)
    try:
        ending.result(STOP_SECONDS_MAX)
    except TimeoutError:
        logger.warning("the servers did not answer at the end of the process; what it held ends with its leases")
    loop.call_soon_threadsafe(loop.stop)
    thread.join(STOP_SECONDS_MAX)
