"""Three ways in which applications interrupt a call. Each limit belongs to the thread or greenlet that creates it."""

from __future__ import annotations

import ctypes
import queue
import signal
import threading
from contextlib import suppress
from typing import Protocol


class Interrupt(BaseException):
    """What a time limit raises."""


class TimeLimit(Protocol):
    """Raises :class:`Interrupt` at most once for each :meth:`arm`, and never after :meth:`disarm` has returned."""

    def arm(self, seconds: float) -> None: ...

    def disarm(self) -> None: ...


class Alarm:
    """SIGALRM, like Celery's soft limit and Ctrl-C. For the main thread."""

    def __init__(self) -> None:
        self._is_armed = False
        signal.signal(signal.SIGALRM, self._ring)

    def _ring(self, *_: object) -> None:
        if self._is_armed:
            self._is_armed = False
            raise Interrupt

    def arm(self, seconds: float) -> None:
        self._is_armed = True
        signal.setitimer(signal.ITIMER_REAL, seconds)

    def disarm(self) -> None:
        self._is_armed = False
        signal.setitimer(signal.ITIMER_REAL, 0)


class AsyncException:
    """``PyThreadState_SetAsyncExc``, like Dramatiq. A blocked thread gets it as it wakes, so together with a result."""

    def __init__(self) -> None:
        self._thread = ctypes.c_ulong(threading.get_ident())
        self._lock = threading.Lock()
        self._armed: object = None
        self._requests: queue.SimpleQueue[tuple[object, float]] = queue.SimpleQueue()
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        token, seconds = self._requests.get()
        while True:
            try:
                token, seconds = self._requests.get(timeout=seconds)
            except queue.Empty:
                with self._lock:
                    if self._armed is token:
                        ctypes.pythonapi.PyThreadState_SetAsyncExc(self._thread, ctypes.py_object(Interrupt))
                token, seconds = self._requests.get()

    def arm(self, seconds: float) -> None:
        self._armed = object()
        self._requests.put((self._armed, seconds))

    def disarm(self) -> None:
        with self._lock:
            self._armed = None
            # Replace a pending exception with one that is caught here, instead of withdrawing it with None. After a
            # withdrawal, Python 3.11 keeps looking for the exception, and a thread that has a profile function spins
            # in its next call until some thread receives another one.
            with suppress(Interrupt):
                ctypes.pythonapi.PyThreadState_SetAsyncExc(self._thread, ctypes.py_object(Interrupt))


class GeventTimeout:
    """``gevent.Timeout``."""

    def __init__(self) -> None:
        import gevent

        self._create = gevent.Timeout
        self._timeout = gevent.Timeout()

    def arm(self, seconds: float) -> None:
        self._timeout = self._create(seconds, Interrupt())
        self._timeout.start()

    def disarm(self) -> None:
        self._timeout.close()
