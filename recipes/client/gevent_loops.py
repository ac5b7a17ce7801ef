"""The library's two event loops in a process that gevent has monkey-patched, where a thread may be a greenlet.

Each loop gets an OS thread. On a greenlet it would stall whenever its thread does not yield, and signal handlers would
raise in the middle of its callbacks. A caller waits cooperatively (:class:`GreenletLatch`). Handlers and listeners are
ordinary greenlets on the main thread (:class:`Dispatcher`), and can share the application's sockets and pools.

gevent is optional, so this module is imported only in a patched process.
"""

from __future__ import annotations

import _thread
import asyncio
import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue

import gevent
from gevent.hub import Hub, Waiter
from gevent.monkey import get_original
from gevent.selectors import GeventSelector

from recipes.client.forking import Origin, after_fork_in_child
from recipes.client.lease_clock import now
from recipes.client.resilient_loop import Resilient

HUB_SECONDS_MAX = 5.0
"""How long a call may block gevent's hub. It may be waiting for a greenlet, which cannot run meanwhile."""

IDLE_SECONDS = 1.0
"""How often the idle dispatcher wakes. Its timer also tells gevent that other greenlets may still be woken."""

_allocate_native_lock = get_original("_thread", "allocate_lock")
_start_native_thread = get_original("_thread", "start_new_thread")


class GreenletLatch:
    """A one-shot signal from any OS thread to a greenlet.

    The hub runs no Python code for it: gevent would print and discard an exception that a signal handler raised there.
    """

    def __init__(self) -> None:
        self._is_released = False
        self._native = _allocate_native_lock()
        self._native.acquire()
        self._waiting: tuple[Hub, Waiter] | None = None
        self._created_at = now()

    def release(self) -> None:
        """Send the signal."""
        self._is_released = True
        self._native.release()
        if (waiting := self._waiting) is not None:
            hub, waiter = waiting
            hub.loop.run_callback_threadsafe(waiter.switch, None)

    def acquire(self, *, timeout: float) -> bool:
        """Wait for the signal, and return whether it came in time."""
        hub = gevent.get_hub()
        if gevent.getcurrent() is hub:
            return self._block_hub(timeout)
        dispatcher.adopt(hub)
        waiter = Waiter(hub)
        with hub.loop.timer(timeout) as timer:
            timer.start(waiter.switch, None, update=True)
            try:
                self._waiting = (hub, waiter)
                if not self._is_released:
                    waiter.get()
            finally:
                self._waiting = None
        return self._is_released

    def _block_hub(self, timeout: float) -> bool:
        if self._is_released or self._native.acquire(timeout=timeout):
            return True
        if now() - self._created_at < HUB_SECONDS_MAX:
            return False
        raise RuntimeError(
            "this call cannot wait any longer in gevent's hub, where it blocks every greenlet: "
            "install the signal handler with gevent.signal_handler(), or make the call with gevent.spawn()"
        )


class Dispatcher:
    """A greenlet that calls functions for other OS threads, in order.

    It lives on the main thread, because another thread may never yield again. If the main thread has not used the
    recipes when the first function arrives, it gets an OS thread of its own.
    """

    def __init__(self) -> None:
        self._reset()
        after_fork_in_child(self._reset)

    def _reset(self) -> None:
        self._pending: deque[Callable[[], object]] = deque()
        self._wakeups: list[GreenletLatch] = []
        self._lock = _thread.RLock()
        self._is_started = False

    def adopt(self, hub: Hub) -> None:
        """Start on the calling thread, whose hub this is, if it is the main thread."""
        if not self._is_started and hub.main_hub:
            self._start(gevent.spawn)

    def submit(self, function: Callable[[], object]) -> None:
        """Schedule ``function()``."""
        if not self._is_started:
            self._start(lambda serve: _start_native_thread(serve, ()))
        self._pending.append(function)
        with self._lock:
            if self._wakeups:
                self._wakeups.pop().release()

    def _start(self, spawn: Callable[[Callable[[], None]], object]) -> None:
        origin = Origin()
        with self._lock:
            if not self._is_started:
                spawn(lambda: self._serve(origin))
                self._is_started = True

    def _serve(self, origin: Origin) -> None:
        while not origin.is_parent:  # unlike a thread, a greenlet survives a fork
            try:
                self._step()
            except gevent.GreenletExit:
                raise
            except BaseException as error:
                # Signal handlers run on whichever greenlet is active, but their exception is for the main one.
                gevent.get_hub().handle_system_error(type(error), error, error.__traceback__)

    def _step(self) -> None:
        if self._pending:
            self._pending.popleft()()
            return
        wakeup = GreenletLatch()
        self._wakeups[:] = [wakeup]
        if not self._pending:
            wakeup.acquire(timeout=IDLE_SECONDS)


dispatcher = Dispatcher()


class _OsThread(threading.Thread):
    """A daemon thread that bypasses gevent's patches."""

    def start(self) -> None:
        self._ended = GreenletLatch()
        _start_native_thread(self._run_and_release, ())

    def _run_and_release(self) -> None:
        try:
            self.run()
        finally:
            self._ended.release()

    def join(self, timeout: float | None = None) -> None:
        self._ended.acquire(timeout=threading.TIMEOUT_MAX if timeout is None else timeout)


class _GeventLoop(Resilient, asyncio.SelectorEventLoop):
    """A loop that waits in its thread's hub, so that greenlets can resolve names for it."""


def start_on_os_thread(
    name: str, serve: Callable[[Resilient], None]
) -> tuple[asyncio.AbstractEventLoop, threading.Thread]:
    """Run ``serve`` with a new loop on an OS thread."""
    created: SimpleQueue[asyncio.AbstractEventLoop | Exception] = get_original("queue", "SimpleQueue")()

    def create_and_serve() -> None:
        try:
            loop = _GeventLoop(GeventSelector())  # gevent's objects belong to the creating thread
        except Exception as error:
            created.put(error)
        else:
            created.put(loop)
            serve(loop)

    dispatcher.adopt(gevent.get_hub())
    thread = _OsThread(target=create_and_serve, name=name, daemon=True)
    thread.start()
    if isinstance(result := created.get(), Exception):
        raise result
    return result, thread
