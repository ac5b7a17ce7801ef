"""The library's two daemon threads, each with an event loop, started on first use.

The *lease loop* only renews leases. It runs no user code, so a blocked application cannot lose a lock. The *background
loop* runs the recipes of ``recipes.sync``. A forked child starts its own threads. Under gevent, see
:mod:`recipes._runtime.event_loops.gevent_loops` and :mod:`recipes._runtime.event_loops.concurrency`.

At process exit, registered objects get a short time to clean up. ``atexit`` triggers this, except in children of
``multiprocessing`` and Celery, which leave through ``os._exit`` and have their own hooks.
"""

from __future__ import annotations

import _thread
import asyncio
import atexit
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import ParamSpec, Protocol, TypeVar
from weakref import WeakSet

from recipes._runtime.event_loops.child_exit import add_finalizer
from recipes._runtime.event_loops.concurrency import (
    forward_exit,
    is_gevent_patched,
    prepare_for_late_patch,
    start_os_thread,
    uses_gevent,
)
from recipes._runtime.event_loops.cross_thread import run_blocking
from recipes._runtime.event_loops.exit_wait import call_unless_exiting
from recipes._runtime.event_loops.forking import Origin, after_fork_in_child, is_fork_unnoticed, keep, notice_fork
from recipes._runtime.event_loops.loop_shutdown import CLEANUP_ROUNDS, close_bound
from recipes._runtime.event_loops.resilient_loop import Resilient, ResilientLoop
from recipes._runtime.event_loops.rights import keys_in_use
from recipes._runtime.event_loops.thread_pool import callback_threads
from recipes._runtime.loggers import for_recipe, get_logger
from recipes.errors import SessionLostError

P = ParamSpec("P")
T = TypeVar("T")

logger = for_recipe(get_logger(__name__), "client")

STOP_SECONDS_MAX = 2.0
"""How long process exit waits for cleanup."""

STUCK_STOP_SECONDS = 0.2
"""How long the exit waits for the background loop if a lock or claim is still in use, which may block that loop."""

DAEMON_DELAY_SECONDS = 5.0
"""How long a daemon thread's event loop waits for a lease during the exit. The process has usually ended by then."""


class ExitHook(Protocol):
    """An object that must clean up before the process exits."""

    async def end(self) -> None:
        """Clean up. Runs on the lease loop."""
        ...


class _NoIdleThreads(ThreadPoolExecutor):
    """An executor for DNS lookups and file writes whose threads exit after one job.

    A child forked without Python's hooks would otherwise hang at exit, joining an idle thread of its parent. And
    the standard executor rejects jobs once the main thread has ended, although other threads may still use the recipes.

    Args:
        runs_greenlets: Whether the loop waits in gevent's hub. On any other loop, a greenlet would never resume.
    """

    def __init__(self, *, runs_greenlets: bool) -> None:
        super().__init__()
        self.runs_greenlets = runs_greenlets

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()

        def work() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        if self.runs_greenlets:
            threading.Thread(target=work, name="recipes-blocking", daemon=False).start()
        else:
            start_os_thread(work, "recipes-blocking", daemon=False)
        return future


class _LoopThread:
    """An event loop on a daemon thread."""

    def __init__(self, name: str) -> None:
        self._name = name
        # This is a native lock. gevent's lock is written in Python, so an interrupt could leave it held.
        self._lock = _thread.RLock()
        self._expects_threads = False
        self.started: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop, starting it if needed; safe on any thread and in a signal handler."""
        notice_fork()
        started = self.started
        if started is not None:
            return started[0]
        with self._lock:
            if self.started is None:
                loop, thread = self._start()
                if self.started is None:
                    self.started = (loop, thread)
                    if _is_uwsgi_master():
                        from recipes._runtime.event_loops.uwsgi_master import park_during_forks

                        park_during_forks(loop)
                else:
                    # A signal handler on this thread has started a loop meanwhile, so the new one is not needed.
                    loop.call_soon_threadsafe(loop.stop)
            return self.started[0]

    def _start(self) -> tuple[asyncio.AbstractEventLoop, threading.Thread]:
        self._expects_threads = not is_gevent_patched()
        if uses_gevent():
            from recipes._runtime.event_loops.gevent_loops import start_on_os_thread

            return start_on_os_thread(self._name, _serve)
        prepare_for_late_patch()
        loop = ResilientLoop()
        thread = threading.Thread(target=_serve, args=(loop,), name=self._name, daemon=True)
        thread.start()
        return loop, thread

    def warn_if_patched_since(self) -> None:
        """Warn once if gevent has patched the process since the loop started. A running loop cannot be moved."""
        if self.started is not None and self._expects_threads and is_gevent_patched():
            self._expects_threads = False
            logger.warning(
                "gevent patched this process after a client had started, so handlers may hang: call "
                "gevent.monkey.patch_all() first, with gunicorn --preload at the top of gunicorn.conf.py"
            )

    def forget(self) -> None:
        """Forget the parent's thread after a fork, and a lock that another thread may have held."""
        self._lock = _thread.RLock()
        if self.started is not None:
            keep((self.started, asyncio.all_tasks(self.started[0])))
        self.started = None

    def stop(self, seconds: float = STOP_SECONDS_MAX) -> None:
        """Stop the loop, and wait a limited time for its thread."""
        if self.started is not None and not self.started[0].is_closed():
            loop, thread = self.started
            loop.call_soon_threadsafe(loop.stop)
            thread.join(seconds)


_leases = _LoopThread("recipes-leases")
_background = _LoopThread("recipes-background")
_exit_hooks: WeakSet[ExitHook] = WeakSet()
_exiting = False
_follows_exit_hook: ContextVar[bool] = ContextVar("recipes_follows_exit_hook", default=False)
"""True in the application's later exit hooks, and in the tasks that they start on any loop."""
_child_hooks_installed = False
_origin = Origin()


def lease_loop() -> asyncio.AbstractEventLoop:
    """Return the loop that renews leases, starting it if needed."""
    return _leases.loop()


def background_loop() -> asyncio.AbstractEventLoop:
    """Return the loop of the blocking recipes, starting it if needed; safe on any thread and in a signal handler."""
    notice_fork()
    started = _background.started
    if started is not None:
        return started[0]
    # Start the lease loop now too, because the first lock may be taken in an atexit handler, which can no longer start
    # a thread.
    _leases.loop()
    return _background.loop()


@contextmanager
def temporary_loop(name: str) -> Iterator[asyncio.AbstractEventLoop]:
    """Run a loop on a thread of its own. After the block it ends with its last task, and nothing waits for that."""
    loop = _LoopThread(name).loop()

    def stop_when_idle() -> None:
        asyncio.gather(*asyncio.all_tasks(loop), return_exceptions=True).add_done_callback(lambda _: loop.stop())

    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(stop_when_idle)


def post_after_fork(function: Callable[[], object]) -> None:
    """Schedule ``function()`` on a forked child's new background loop, after all fork hooks. For fork hooks."""

    def call_after_hooks() -> None:
        # The loop's thread can get here while the forking thread is still in the hooks. Wait for that thread, because
        # `on_background_thread()` is false until it has finished.
        notice_fork()
        function()

    def start() -> None:
        background_loop().call_soon_threadsafe(call_after_hooks)

    if uses_gevent():
        # Start the thread from a greenlet. gevent's subprocess module also runs the fork hooks. Its child never yields
        # before exec, so the greenlet never runs in that child, and no thread is started.
        sys.modules["gevent"].spawn(start)
    else:
        start()


def _is_uwsgi_master() -> bool:
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return worker_id is not None and worker_id() == 0


def post(function: Callable[[T], object], argument: T) -> None:
    """Schedule ``function(argument)`` on the background loop, if it is still running. For finalizers."""
    started = _background.started
    if started is not None:
        try:
            started[0].call_soon_threadsafe(function, argument)
        except RuntimeError:
            if not started[0].is_closed():
                # The loop is open, so the RuntimeError is not about a closed loop. It came from one of the
                # application's signal handlers.
                raise
            logger.debug("the background loop has stopped")


def on_background_thread() -> bool:
    """Return whether the caller runs on the background loop's thread."""
    started = _background.started
    return started is not None and started[0] is asyncio._get_running_loop() and not is_fork_unnoticed()


def is_background_loop(loop: asyncio.AbstractEventLoop | None) -> bool:
    """Return whether a loop is the background loop."""
    return _background.started is not None and _background.started[0] is loop


def on_library_thread() -> bool:
    """Return whether the caller runs on the background loop or on the lease loop. Neither may wait for a recipe."""
    started = _leases.started
    is_lease_loop = started is not None and started[0] is asyncio._get_running_loop() and not is_fork_unnoticed()
    return is_lease_loop or on_background_thread()


async def call_user_code(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that runs application code, such as a model's validators.

    Asyncio programs run it directly on their own loop. Blocking programs run it on a pooled thread: their code may
    block, or refuse to run beside an event loop as Django's ORM does.
    """
    if not on_background_thread():
        return function(*args, **kwargs)
    context = copy_context()
    done = asyncio.Event()
    results: list[T] = []
    errors: list[BaseException] = []

    def call() -> None:
        results.append(context.run(function, *args, **kwargs))

    def work() -> bool:
        if not results and not errors:
            try:
                if not call_unless_exiting(call):
                    errors.append(asyncio.CancelledError("the process is exiting"))
            except BaseException as error:
                errors.append(error)
                forward_exit(error)
        return True

    callback_threads.run(work, lambda: post(asyncio.Event.set, done))
    await done.wait()
    if errors:
        raise errors[0]
    return results[0]


def is_process_exiting() -> bool:
    """Return whether the process is exiting, which stops the background loop."""
    return _exiting


async def stop_daemon_at_exit() -> None:
    """Return unless the exit has begun and the caller runs on a daemon thread. Call this before granting a lease.

    The exit takes each right from its holder. A recipe would otherwise acquire it again, with a lease that nothing
    revokes. A blocking call is cancelled, which ends its thread. A task on the application's loop is delayed instead,
    because its cancellation would end that thread with a traceback. The delay is limited, since a later exit hook may
    be waiting for the task.
    """
    if not _exiting or _follows_exit_hook.get():
        return
    if on_background_thread():
        raise asyncio.CancelledError("the process is exiting")
    if threading.current_thread().daemon:
        await asyncio.sleep(DAEMON_DELAY_SECONDS)


def is_stopped_by_exit(error: BaseException) -> bool:
    """Return whether the exit has raised an exception, as :func:`stop_daemon_at_exit` does without a cancellation."""
    return _exiting and isinstance(error, asyncio.CancelledError)


def close_at_exit(thing: ExitHook) -> None:
    """Register ``thing.end()`` to run at process exit. Keeps only a weak reference."""
    _exit_hooks.add(thing)
    _install_child_exit_hooks()
    _background.warn_if_patched_since()


def _after_fork() -> None:
    global _child_hooks_installed
    _child_hooks_installed = False
    _leases.forget()
    _background.forget()
    _exit_hooks.clear()


after_fork_in_child(_after_fork)


def _serve(loop: Resilient) -> None:
    loop.set_default_executor(_NoIdleThreads(runs_greenlets=not isinstance(loop, ResilientLoop)))
    try:
        loop.run_until_stopped()
        for _ in range(CLEANUP_ROUNDS):
            # A cancelled task may start another one to release its resources.
            tasks = asyncio.all_tasks(loop)
            if not tasks:
                break
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.wait(tasks))
        loop.run_until_complete(close_bound())
        loop.run_until_complete(loop.busy_handlers.flush())
    finally:
        loop.close()


def _install_child_exit_hooks() -> None:
    """Install exit hooks for child processes that skip ``atexit``. Call this once the child runs its own code."""
    global _child_hooks_installed
    processes = sys.modules.get("multiprocessing.process")
    celery = sys.modules.get("celery.signals")
    is_child = _origin.is_parent or (processes is not None and processes.parent_process() is not None)
    if _child_hooks_installed or not is_child:
        return
    _child_hooks_installed = True
    if processes is not None:
        # Priority 0 makes this run after the application's finalizers, which have a higher priority.
        add_finalizer(_stop, priority=0)
    if celery is not None:
        celery.worker_process_shutdown.connect(_stop_with_celery, weak=False)


def _stop_with_celery(**_: object) -> None:
    _stop()


async def _end_all() -> None:
    things = list(_exit_hooks)
    for outcome in await asyncio.gather(*(thing.end() for thing in things), return_exceptions=True):
        if isinstance(outcome, Exception):
            logger.warning("cleanup at process exit failed: %r", outcome)


def _hide_losses_of_daemons() -> None:
    """Print no traceback for a daemon thread whose lock or call is ended by the exit of the process."""
    report = threading.excepthook

    def report_other_errors(failure: threading.ExceptHookArgs) -> None:
        is_from_exit = isinstance(failure.exc_value, SessionLostError | asyncio.CancelledError)
        if not (is_from_exit and threading.current_thread().daemon):
            report(failure)

    threading.excepthook = report_other_errors


@atexit.register
def _stop() -> None:
    global _exiting
    if _exiting:
        return
    _exiting = True
    _follows_exit_hook.set(True)
    if _leases.started is None or _leases.started[0].is_closed() or is_fork_unnoticed():
        return
    _hide_losses_of_daemons()
    try:
        run_blocking(_end_all(), _leases.started[0], STOP_SECONDS_MAX)
    except TimeoutError:
        logger.warning("the cluster did not respond at process exit; held keys will expire with their leases")
    # The background loop stops first, because its cleanup may still wait for the lease loop.
    _background.stop(STUCK_STOP_SECONDS if keys_in_use() else STOP_SECONDS_MAX)
    _leases.stop()
