"""The library's two event loops in a process that gevent has monkey-patched, where a thread is a greenlet.

The lease loop gets an OS thread, so a greenlet that never yields cannot stop renewals. The background loop is a
greenlet on the application's thread. The handlers that it starts are therefore ordinary greenlets too, and can share
the application's sockets and connection pools.

gevent is optional, so this module is imported only in a patched process.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from selectors import SelectorKey

import gevent
import greenlet
from gevent.monkey import get_original
from gevent.selectors import GeventSelector

from recipes.client.forking import Origin

Serve = Callable[[asyncio.AbstractEventLoop], None]


class _OsThread(threading.Thread):
    """A daemon thread that bypasses gevent's patches. Joining it blocks all greenlets."""

    def start(self) -> None:
        self._running = get_original("_thread", "allocate_lock")()
        self._running.acquire()
        get_original("_thread", "start_new_thread")(self._run_and_release, ())

    def _run_and_release(self) -> None:
        try:
            self.run()
        finally:
            self._running.release()

    def join(self, timeout: float | None = None) -> None:
        if self._running.acquire(timeout=-1 if timeout is None else timeout):
            self._running.release()


def start_on_os_thread(name: str, serve: Serve) -> tuple[asyncio.AbstractEventLoop, threading.Thread]:
    """Run ``serve`` with a new loop on an OS thread."""
    created: SimpleQueue[asyncio.AbstractEventLoop | Exception] = get_original("queue", "SimpleQueue")()

    def create_and_serve() -> None:
        try:
            loop = asyncio.SelectorEventLoop(GeventSelector())  # gevent's objects belong to the creating thread
        except Exception as error:
            created.put(error)
        else:
            created.put(loop)
            serve(loop)

    thread = _OsThread(target=create_and_serve, name=name, daemon=True)
    thread.start()
    if isinstance(result := created.get(), Exception):
        raise result
    return result, thread


def start_on_greenlet(name: str, serve: Serve) -> tuple[asyncio.AbstractEventLoop, threading.Thread]:
    """Run ``serve`` with a new loop on a greenlet."""
    loop = _GreenletLoop(_ParentOnlySelector())
    thread = threading.Thread(target=serve, args=(loop,), name=name, daemon=True)
    # Thread.start() yields. In a fork hook that would run the parent's greenlets in the child of subprocess.Popen.
    gevent.spawn(thread.start)
    return loop, thread


class _ParentOnlySelector(GeventSelector):  # type: ignore[misc]
    """A selector that never returns in a forked child. Unlike a thread, a greenlet survives a fork."""

    def __init__(self) -> None:
        super().__init__()
        self._origin = Origin()

    def select(self, timeout: float | None = None) -> list[tuple[SelectorKey, int]]:
        ready: list[tuple[SelectorKey, int]] = super().select(timeout)
        while self._origin.is_parent:
            self.close()  # stops watching the parent's sockets
            gevent.get_hub().switch()
        return ready


class _GreenletLoop(asyncio.SelectorEventLoop):
    """An event loop that shares its OS thread with the application's greenlets."""

    def run_forever(self) -> None:
        with _private_running_loop():
            while True:
                try:
                    return super().run_forever()
                except (KeyboardInterrupt, SystemExit) as error:
                    # Signal handlers run on whichever greenlet is active, but their exception is for the main one.
                    gevent.get_hub().handle_system_error(type(error), error)


def _swap_task(loop: asyncio.AbstractEventLoop | None, task: object) -> object:
    """Replace and return the running loop's current task, which is also stored per OS thread from Python 3.14."""
    if sys.version_info >= (3, 14) and loop is not None:
        return asyncio.tasks._swap_current_task(loop, task)
    return None


@contextmanager
def _private_running_loop() -> Iterator[None]:
    """Give the current greenlet its own value of asyncio's running loop, which is stored per OS thread.

    Other greenlets would otherwise see a running loop, so ``asyncio.run`` and Django's ORM would refuse to work.
    """
    current = greenlet.getcurrent()
    hidden: tuple[asyncio.AbstractEventLoop | None, object] = None, None

    def swap() -> None:
        nonlocal hidden
        loop, task = hidden
        visible = asyncio._get_running_loop()
        hidden = visible, _swap_task(visible, None)
        asyncio._set_running_loop(loop)
        _swap_task(loop, task)

    def on_switch(event: str, greenlets: tuple[greenlet.greenlet, greenlet.greenlet]) -> None:
        if current in greenlets and greenlets[0] is not greenlets[1]:
            swap()
        if previous is not None:
            previous(event, greenlets)

    swap()
    previous = greenlet.settrace(on_switch)
    try:
        yield
    finally:
        greenlet.settrace(previous)
        swap()
