"""How the library's loops meet the application's threads, or its greenlets if it uses gevent.

gevent is detected on each use, because a process may be patched after the import.
"""

from __future__ import annotations

import _queue
import _thread
import queue
import sys
import threading
from collections.abc import Callable
from contextvars import Context
from importlib import import_module
from typing import Any, NoReturn, Protocol

from recipes._runtime.callables import comes_from_signal


class Latch(Protocol):
    """A one-shot signal from any thread to one waiter."""

    def acquire(self, *, timeout: float) -> bool:
        """Wait for the signal, and return whether it came in time."""
        ...

    def release(self) -> None:
        """Send the signal."""
        ...


class Wakeups(Protocol):
    """A counting signal between any threads, like a queue without payload. Safe in a signal handler."""

    def put(self, item: None, /) -> None:
        """Add a wakeup."""
        ...

    def get(self, *, timeout: float | None = None) -> None:
        """Wait for a wakeup, or raise ``queue.Empty``."""
        ...


def uses_gevent() -> bool:
    """Return whether gevent has patched any part of the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_anything_patched()


def is_gevent_patched() -> bool:
    """Return whether gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def prepare_for_late_patch() -> None:
    """Have a later ``monkey.patch_all()`` create its caller's hub, before one of the library's threads needs its own.

    gevent imports modules for its first hub. A thread that waits for those imports needs a hub for that wait, and so
    hangs or recurses without end.
    """
    try:
        # gevent announces its monkey patches to the subscribers of zope.event.
        subscribers = import_module("zope.event").subscribers
    except ImportError:
        # gevent depends on zope.event, so gevent is not installed either.
        return
    if _on_gevent_event not in subscribers:
        subscribers.append(_on_gevent_event)


def _on_gevent_event(event: object) -> None:
    if type(event).__name__ == "GeventDidPatchAllEvent":
        sys.modules["gevent"].get_hub()


def runs_greenlets() -> bool:
    """Return whether a blocking wait could stall greenlets. A program may use them without any patch."""
    if "gevent" not in sys.modules:
        return False
    get_hub = getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", None)
    return get_hub is not None and (uses_gevent() or get_hub() is not None)


def current_greenlet() -> Any:
    """Return the calling ``gevent.Greenlet`` if ``threading`` cannot tell it from the others, or else None."""
    if "gevent" not in sys.modules or is_gevent_patched() or not runs_greenlets():
        return None
    gevent = sys.modules["gevent"]
    current = gevent.getcurrent()
    return current if isinstance(current, gevent.Greenlet) else None


def in_gevent_hub() -> bool:
    """Return whether the caller runs in gevent's hub, as a signal handler may. No greenlet runs until it returns."""
    return runs_greenlets() and isinstance(sys.modules["gevent"].getcurrent(), sys.modules["gevent.hub"].Hub)


def has_secondary_hub() -> bool:
    """Return whether the caller runs on an OS thread, other than the main one, whose waits go through gevent's hub."""
    return is_gevent_patched() and not sys.modules["gevent"].get_hub().main_hub


def new_latch() -> Latch:
    """Return a latch for which the calling thread or greenlet can wait."""
    if runs_greenlets():
        from recipes._runtime.event_loops.gevent_loops import GreenletLatch

        return GreenletLatch()
    lock = _thread.allocate_lock()
    lock.acquire()
    return lock


def new_wakeups() -> Wakeups:
    """Return wakeups for the calling thread or greenlet."""
    if runs_greenlets():
        from recipes._runtime.event_loops.gevent_loops import GreenletWakeups

        return GreenletWakeups()
    return queue.SimpleQueue[None]()


def new_pool_wakeups() -> Wakeups:
    """Return wakeups for idle threads of :func:`start_thread`.

    An OS thread waits natively. In a hub of its own it would poll, and so wake up while the interpreter exits, which
    kills it. greenlet may then crash the process.
    """
    return new_wakeups() if is_gevent_patched() else _queue.SimpleQueue[None]()


def start_thread(target: Callable[[], object], name: str) -> None:
    """Start a daemon thread for application code, in an empty context.

    Under gevent it is a greenlet on the main thread, where a signal handler may raise at any instruction. The exception
    then goes to the main greenlet and ``target`` is called again, so it must be able to resume.
    """
    if is_gevent_patched():
        from recipes._runtime.event_loops.gevent_loops import spawn_resumable

        spawn_resumable(target, name)
    else:
        start_os_thread(target, name, daemon=True)


def start_os_thread(target: Callable[[], object], name: str, *, daemon: bool) -> None:
    """Start an OS thread, even if gevent has patched the process since the caller was set up for such threads."""
    if is_gevent_patched():
        from recipes._runtime.event_loops.gevent_loops import start_native_thread

        start_native_thread(target, ())
    else:
        thread = threading.Thread(target=target, name=name, daemon=daemon)
        # Start the thread in an empty context, because since Python 3.14 a thread may inherit the caller's context.
        Context().run(thread.start)


def exit_thread() -> NoReturn:
    """End the calling thread or greenlet without a traceback."""
    if is_gevent_patched() and isinstance(threading.current_thread(), threading._DummyThread):
        gevent = sys.modules["gevent"]
        if isinstance(gevent.getcurrent(), gevent.Greenlet):
            # A greenlet ends with GreenletExit, because gevent would re-raise a SystemExit in the main greenlet.
            raise gevent.GreenletExit
    raise SystemExit


def forward_exit(error: BaseException) -> None:
    """Pass Ctrl-C or a signal handler's exit to the main greenlet, if it landed in a handler or listener."""
    if not is_gevent_patched() or not isinstance(error, KeyboardInterrupt | SystemExit):
        return
    if isinstance(error, KeyboardInterrupt) or comes_from_signal(error):
        from recipes._runtime.event_loops.gevent_loops import raise_in_main_greenlet

        raise_in_main_greenlet(error)
