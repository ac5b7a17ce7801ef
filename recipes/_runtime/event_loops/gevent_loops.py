"""The library's two event loops in a process that gevent has monkey-patched, where a thread may be a greenlet.

Each loop gets an OS thread. On a greenlet it would stall whenever its thread does not yield, and signal handlers would
raise in the middle of its callbacks. A caller waits cooperatively (:class:`GreenletLatch`). Handlers and listeners are
ordinary greenlets on the main thread (:func:`spawn`), and can share the application's sockets and pools.

gevent is optional, so this module is imported only in a process that uses it.
"""

from __future__ import annotations

import _socket
import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from queue import Empty, SimpleQueue

import gevent
from gevent.hub import Hub, Waiter
from gevent.lock import Semaphore
from gevent.monkey import get_original
from gevent.selectors import GeventSelector

from kvserver.system.clock import continuous_time as now
from recipes._runtime.event_loops.forking import after_fork_in_child
from recipes._runtime.event_loops.resilient_loop import Resilient

HUB_SECONDS_MAX = 5.0
"""How long a call may block gevent's hub. It may be waiting for a greenlet, which cannot run meanwhile."""

POLL_SECONDS = 1.0
"""How often a waiting greenlet checks for a wakeup whose sender was interrupted."""

_NativeQueue = get_original("queue", "SimpleQueue")
start_native_thread = get_original("_thread", "start_new_thread")

_main_hub: Hub | None = None


def _note_hub(hub: Hub) -> None:
    """Remember the main thread's hub, which gevent reveals only on that thread."""
    global _main_hub
    if _main_hub is None and hub.main_hub:
        # Start a watcher that does nothing. Without an active watcher, gevent raises LoopExit in a program that only
        # waits for a handler or listener.
        hub.loop.async_().start(int)
        _main_hub = hub


def _forget_hub() -> None:
    global _main_hub
    _main_hub = None


after_fork_in_child(_forget_hub)


def spawn(function: Callable[..., object], *args: object) -> None:
    """Call a function in a new greenlet on the main thread; another thread may never yield again.

    Until the main thread has used the recipes, the function gets an OS thread instead.
    """
    if _main_hub is None:
        start_native_thread(function, args)
    else:
        _main_hub.loop.run_callback_threadsafe(gevent.spawn, function, *args)


def spawn_resumable(target: Callable[[], object], name: str) -> None:
    """Spawn ``target``. If it is interrupted, raise the exception in the main greenlet and call it again."""

    def supervise() -> Iterator[None]:
        is_spawned = False
        while True:
            try:
                if not is_spawned:
                    is_spawned = True
                    yield
                threading.current_thread().name = name
                target()
            except (GeneratorExit, gevent.GreenletExit):
                raise
            except BaseException as error:
                raise_in_main_greenlet(error)
            else:
                return

    # Python handles a pending signal at a new greenlet's first instruction, before any `try` can catch the exception.
    # So advance the generator into its `try` block here, and let the greenlet only resume it.
    supervisor = supervise()
    next(supervisor)
    spawn(next, supervisor, None)


def raise_in_main_greenlet(error: BaseException) -> None:
    """Pass on the exception of a signal handler, which runs on whichever greenlet is active."""
    hub = gevent.get_hub()
    if hub.main_hub:
        hub.handle_system_error(type(error), error, error.__traceback__)
    else:
        hub.print_exception(None, type(error), error, error.__traceback__)


class GreenletLatch:
    """A one-shot signal from any OS thread to a greenlet.

    The hub runs no Python code for it: gevent would print and discard an exception that a signal handler raised there.
    """

    def __init__(self) -> None:
        # Create this thread's gevent hub now, before an event loop's thread needs a hub too. Two threads that create
        # their first hubs concurrently can deadlock in gevent's imports.
        gevent.get_hub()
        self._signals: SimpleQueue[None] = _NativeQueue()
        self._waiting: tuple[Hub, Waiter] | None = None
        self._created_at = now()

    def release(self) -> None:
        """Send the signal. Idempotent."""
        self._signals.put(None)
        if (waiting := self._waiting) is not None:
            hub, waiter = waiting
            hub.loop.run_callback_threadsafe(waiter.switch, None)

    def acquire(self, *, timeout: float) -> bool:
        """Wait for the signal, and return whether it came in time."""
        hub = gevent.get_hub()
        if gevent.getcurrent() is hub:
            return self._block_hub(timeout)
        _note_hub(hub)
        waiter = Waiter(hub)
        with hub.loop.timer(timeout) as timer:
            timer.start(waiter.switch, None, update=True)
            try:
                self._waiting = (hub, waiter)
                if self._signals.empty():
                    waiter.get()
            except BaseException:
                # The hub threw this exception from its error handler. Yield so that the hub can leave that handler, or
                # it may discard the next interrupt.
                gevent.sleep(0)
                raise
            finally:
                self._waiting = None
        return not self._signals.empty()

    def _block_hub(self, timeout: float) -> bool:
        with suppress(Empty):
            self._signals.get(timeout=timeout)
            return True
        if now() - self._created_at < HUB_SECONDS_MAX:
            return False
        raise RuntimeError(
            "this call cannot wait any longer in gevent's hub, where it blocks every greenlet: "
            "install the signal handler with gevent.signal_handler(), or make the call with gevent.spawn()"
        )


class GreenletWakeups:
    """Wakeups from any OS thread to greenlets. gevent's own queues belong to one thread."""

    def __init__(self) -> None:
        self._pending: deque[None] = deque()
        self._latches: set[GreenletLatch] = set()

    def put(self, item: None, /) -> None:
        """Add a wakeup."""
        self._pending.append(item)
        for latch in list(self._latches):
            latch.release()

    def get(self, *, timeout: float | None = None) -> None:
        """Wait for a wakeup, or raise ``queue.Empty``."""
        deadline = math.inf if timeout is None else now() + timeout
        while True:
            latch = GreenletLatch()
            try:
                self._latches.add(latch)
                with suppress(IndexError):
                    return self._pending.pop()
                remaining = deadline - now()
                if remaining <= 0:
                    raise Empty
                latch.acquire(timeout=min(remaining, POLL_SECONDS))
            finally:
                self._latches.discard(latch)


class _OsThread(threading.Thread):
    """A daemon thread that bypasses gevent's patches."""

    def start(self) -> None:
        self._ended = GreenletLatch()
        start_native_thread(self._run_and_release, ())

    def _run_and_release(self) -> None:
        try:
            self.run()
        finally:
            self._ended.release()

    def join(self, timeout: float | None = None) -> None:
        self._ended.acquire(timeout=threading.TIMEOUT_MAX if timeout is None else timeout)


class _GeventLoop(Resilient, asyncio.SelectorEventLoop):
    """A loop that waits in its thread's hub, so that greenlets can resolve names for it."""

    def __init__(self) -> None:
        super().__init__(GeventSelector())
        # Other threads wake the loop through this socket. It is replaced with a native one, because gevent's send()
        # would turn a TimeoutError from a signal handler into an IndexError.
        assert self._csock is not None
        self._csock = _socket.socket(fileno=self._csock.detach())
        self._csock.setblocking(False)

    def _release_handler(self, lock: threading.RLock) -> None:
        """Release a logging handler's lock, and wake the application's greenlets that wait for it.

        gevent notifies them in this thread's hub, which cannot switch to them. They would wait until the next release.
        """
        lock.release()
        # The hub runs its callbacks in order, so this one runs after gevent's own attempt to notify the waiters.
        gevent.get_hub().loop.run_callback(_wake_waiters, lock)


def _wake_waiters(lock: threading.RLock) -> None:
    """If a lock of gevent's has waiters, acquire and release it on the main thread."""

    def release_again() -> None:
        if lock.acquire(blocking=False):
            lock.release()

    semaphore = getattr(lock, "_block", None)
    if isinstance(semaphore, Semaphore) and semaphore.linkcount():
        spawn(release_again)


def start_on_os_thread(
    name: str, serve: Callable[[Resilient], None]
) -> tuple[asyncio.AbstractEventLoop, threading.Thread]:
    """Run ``serve`` with a new loop on an OS thread."""
    created: SimpleQueue[asyncio.AbstractEventLoop | Exception] = _NativeQueue()

    def create_and_serve() -> None:
        try:
            # The loop is created on its own thread, because gevent's objects belong to the thread that creates them.
            loop = _GeventLoop()
        except Exception as error:
            created.put(error)
        else:
            created.put(loop)
            serve(loop)

    _note_hub(gevent.get_hub())
    thread = _OsThread(target=create_and_serve, name=name, daemon=True)
    thread.start()
    if isinstance(result := created.get(), Exception):
        raise result
    return result, thread
