"""Puts a handler in front of a stop signal's current one, so that the signal can be passed on later.

This module knows the ways in which a program can handle a signal. What a signal means for the services is decided in
:mod:`recipes.service.shutdown`. Python installs and runs signal handlers only on the main thread.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from types import FrameType

from recipes._runtime.event_loops.concurrency import is_gevent_patched

STOP_SIGNALS = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGBREAK") if hasattr(signal, name))

REINSTALL_SECONDS = 0.25
"""How often to check that an event loop has not taken its wakeup descriptor back; nothing reports that."""


class ConditionalDefault:
    """A signal handler that kills the process if ``applies()`` is true, and otherwise ignores the signal."""

    def __init__(self, applies: Callable[[], bool]) -> None:
        self.applies = applies

    def __call__(self, number: int, frame: FrameType | None) -> None:
        # Do nothing if a newer handler has replaced this one and is calling it. That handler ends the process in its
        # own way.
        if self.applies() and signal.getsignal(number) is self:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)


class Interception:
    """A signal handler that reports the signal and holds it back from the handler that it replaced.

    Attributes:
        number: The signal.
    """

    def __init__(self, number: int, on_signal: Callable[[Interception, FrameType | None], None]) -> None:
        self.number = number
        self._on_signal = on_signal
        self._previous = signal.getsignal(number)
        self._filter: _WakeupFilter | None = None
        self._is_removed = False

    @property
    def is_installed(self) -> bool:
        """Whether this is the signal's current handler."""
        return not self._is_removed and signal.getsignal(self.number) is self

    @property
    def is_handled(self) -> bool:
        """Whether the program has its own handler. The SIGINT handlers of Python and ``asyncio.run`` do not count."""
        # For signals other than SIGINT, any callable handler counts, because a program may install Python's Ctrl-C
        # handler for SIGTERM.
        if self.number != signal.SIGINT:
            return callable(self._previous)
        is_from_runner = getattr(getattr(self._previous, "func", None), "__module__", "") == "asyncio.runners"
        return callable(self._previous) and self._previous is not signal.default_int_handler and not is_from_runner

    @property
    def is_fatal(self) -> bool:
        """Whether passing the signal on kills the process."""
        return self._previous is signal.SIG_DFL

    @property
    def can_hold(self) -> bool:
        """Whether the signal waits for :meth:`pass_on`. Otherwise it reaches an event loop's handler immediately."""
        return not self.is_loop_handler or (self._filter is not None and self._filter.is_installed())

    @property
    def is_loop_handler(self) -> bool:
        """Whether the previous handler is the placeholder of ``add_signal_handler()``, in asyncio or uvloop."""
        return "sighandler" in getattr(self._previous, "__name__", "")

    def resolve_default(self) -> bool:
        """If the previous handler is a :class:`ConditionalDefault` that applies, become fatal and return True."""
        if isinstance(self._previous, ConditionalDefault) and self._previous.applies():
            self._previous = signal.SIG_DFL
            return True
        return False

    def install(self) -> None:
        """Become the signal's handler.

        Raises:
            ValueError: This is not the main thread.
        """
        signal.signal(self.number, self)
        loop = asyncio._get_running_loop()
        # Install a filter that can delay the signal's delivery to the event loop's handler. SIGINT needs no filter,
        # because Ctrl-C is never delayed.
        if self.is_loop_handler and loop is not None and self.number != signal.SIGINT:
            self._filter = _WakeupFilter(loop, self)

    def remove(self) -> None:
        """Restore the previous handler. If the program has installed another since, pass on whatever that one chains.

        Raises:
            ValueError: This is not the main thread.
        """
        if self._filter is not None:
            self._filter.close()
            self._filter = None
        if self.is_installed:
            signal.signal(self.number, signal.SIG_DFL if self._previous is None else self._previous)
        self._is_removed = True

    def after_fork(self) -> None:
        """Restore the previous handler in a forked child, without touching the parent's event loop."""
        if self._filter is not None:
            signal.set_wakeup_fd(-1)
            self._filter = None
        self.remove()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._is_removed:
            self.pass_on(frame)
        else:
            self._on_signal(self, frame)

    def pass_on(self, frame: FrameType | None) -> None:
        """Do what the signal would have done. Call it from the signal handler."""
        if self._filter is not None and self._filter.is_installed():
            self._filter.deliver()
        if callable(self._previous):
            self._previous(self.number, frame)
        elif self.is_fatal:
            _die(self.number)

    def resend(self) -> None:
        """Make the main thread run this handler again. Safe on any thread."""
        # Under gevent, `pthread_kill` cannot be used, because a thread's ident is that of a greenlet. Raise the signal
        # in a new greenlet, because the handler must not run in an event loop callback.
        if is_gevent_patched():
            from recipes._runtime.event_loops.gevent_loops import spawn

            spawn(signal.raise_signal, self.number)
        elif hasattr(signal, "pthread_kill"):
            # Sending the signal to the main thread interrupts any system call in which that thread is blocked.
            signal.pthread_kill(threading.main_thread().ident or 0, self.number)
        else:
            signal.raise_signal(self.number)


class _WakeupFilter:
    """Holds one signal back from ``loop.add_signal_handler``.

    An event loop does not learn of signals from their handler, but from the numbers that the interpreter writes to the
    wakeup descriptor. This takes the descriptor's place, and forwards all the other numbers.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, interception: Interception) -> None:
        self._loop = loop
        self._interception = interception
        self._number = bytes([interception.number])
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        loop.add_reader(self._reader.fileno(), self._forward)
        self._target = signal.set_wakeup_fd(self._writer.fileno())
        self._timer = loop.call_later(REINSTALL_SECONDS, self._reinstall, context=Context())

    def _reinstall(self) -> None:
        """Set the wakeup descriptor again. uvloop resets it at each resume, as under granian after the lifespan."""
        if self._interception.is_installed and not self.is_installed():
            self._target = signal.set_wakeup_fd(self._writer.fileno())
        self._timer = self._loop.call_later(REINSTALL_SECONDS, self._reinstall, context=Context())

    def is_installed(self) -> bool:
        """Return False if the loop has taken the descriptor back, as asyncio's ``add_signal_handler`` does."""
        # Python has no getter for the wakeup descriptor, so set it and restore the returned value.
        current = signal.set_wakeup_fd(self._writer.fileno())
        signal.set_wakeup_fd(current)
        return current == self._writer.fileno()

    def _forward(self) -> None:
        with suppress(BlockingIOError):
            numbers = self._reader.recv(4096)
            # Hold the signal back only while our handler is installed, because that handler delivers it later.
            if self._interception.is_installed:
                numbers = numbers.replace(self._number, b"")
            self._write(numbers)

    def deliver(self) -> None:
        """Let the loop see the signal."""
        self._write(self._number)

    def _write(self, numbers: bytes) -> None:
        if numbers and self._target >= 0 and not self._loop.is_closed():
            os.write(self._target, numbers)

    def close(self) -> None:
        """Give the descriptor back to the loop."""
        self._timer.cancel()
        if self.is_installed():
            signal.set_wakeup_fd(-1 if self._loop.is_closed() else self._target)
        if not self._loop.is_closed():
            self._loop.remove_reader(self._reader.fileno())
        self._forward()
        self._reader.close()
        self._writer.close()


def is_out_of_reach(number: int) -> bool:
    """Return whether a signal is ignored, or handled by native code to which Python could not pass it on."""
    handler = signal.getsignal(number)
    if handler is not signal.SIG_DFL:
        return not callable(handler)
    # Ask the C API, because `signal.getsignal` does not see the handlers that uWSGI or `gevent.signal_handler()`
    # install.
    try:
        import ctypes

        get_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    except (ImportError, AttributeError):
        # This Python was built without ctypes, or is embedded and does not export its C API.
        return False
    return get_handler(number) is not None


def restore_defaults() -> None:
    """Give the stop signals the handlers of a new Python process, unless they are ignored."""
    signal.set_wakeup_fd(-1)
    for number in STOP_SIGNALS:
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)


def flush_output() -> None:
    """Flush the standard streams, before an exit that would not."""
    for stream in (sys.stdout, sys.stderr):
        # A stream may be None, broken or closed, or a signal may have interrupted a write to it.
        with suppress(AttributeError, OSError, RuntimeError, ValueError):
            stream.flush()


def _die(number: int) -> None:
    flush_output()
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    # This line is reached in PID 1, to which the kernel does not apply a signal's default action.
    os._exit(128 + number)
