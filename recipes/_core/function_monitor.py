"""One rule for the application's functions that have no queue whose state would show their failures.

Leaders, broadcast handlers, listeners, ``on_gap`` and hooks are called again and again. Such a function is a problem
while its calls keep failing, or while one of them hangs. The problem names the function, and never its arguments or the
text of its exception, which may be secret.

A ``function_failing`` problem ends with the function's next successful call, or 15 minutes after
the last failure. For a leader function, it ends once there has been no failure for one minute plus twice the length of
the last term.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from functools import partial, wraps
from types import TracebackType
from typing import Any, TypeVar

from recipes._core.problems import ProblemReporter
from recipes._runtime.callables import Adapter, call_checked, function_name
from recipes._runtime.event_loops.background import background_loop
from recipes._runtime.event_loops.cross_thread import post_unless_closed
from recipes._runtime.event_loops.forking import register_after_fork
from recipes._runtime.event_loops.loop_bypass import running_loop
from recipes._runtime.event_loops.loop_shutdown import start_later
from recipes._runtime.loggers import for_recipe, get_logger
from recipes.client.client import Client
from recipes.client.lease_clock import now

logger = get_logger("recipes.functions")

T = TypeVar("T")

FAILURES = 2
"""How many calls in a row must fail. A single failure is only logged."""

FAILING_SECONDS = 900.0
"""How long the problem lasts after the last failure, if the function is not called again."""

HUNG_SECONDS = 60.0
"""A call that takes longer counts as hung. It is not cancelled."""


class FunctionMonitor:
    """Follows the calls of one function: ``with monitor.call():``. Safe on any thread, and takes no lock.

    Args:
        role: What the function is, such as ``"broadcast handler"``.
        function: The function, for its name.
        owner: What calls it, such as ``"topic 'prices'"``.
        recipe: The recipe whose logger gets the records.
    """

    def __init__(self, client: Client, role: str, function: object, owner: str, *, recipe: str = "") -> None:
        subject = f"{role} {function_name(function)} of {owner}"
        self._failing = ProblemReporter(client, for_recipe(logger, recipe), "function_failing", subject)
        self._hung = ProblemReporter(client, for_recipe(logger, recipe), "function_hung", subject)
        self._failures = 0
        # This maps each running call to its start time, oldest first.
        self._running: dict[MonitoredCall, float] = {}
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        self._is_hung = False
        register_after_fork(self)

    def after_fork(self) -> None:
        """Forget the running calls in a forked child, because they run only in the parent."""
        self._running = {}
        self._timer_loop = None

    def call(self, *, is_complete: bool = True) -> MonitoredCall:
        """Return a context manager for one call.

        Args:
            is_complete: Whether returning means success. It does not for the first half of a hook.
        """
        return MonitoredCall(self, is_complete)

    def succeeded(self) -> None:
        """Note a call that has returned."""
        if self._failures:
            self._failures = 0
            self._failing.clear()

    def failed(self, error: BaseException, seconds: float = FAILING_SECONDS) -> None:
        """Note a call that has failed. Without another call, the problem ends after ``seconds``."""
        self._failures += 1
        if self._failures >= FAILURES:
            self._failing.report(
                f"it keeps failing with {type(error).__name__}",
                "fix the cause, whose traceback is in this process's log",
                seconds=seconds,
            )

    def close(self) -> None:
        """End the problems, because the function is no longer called. The monitor can be used again."""
        self._failures = 0
        self._running = {}
        self._is_hung = False
        self._failing.discard()
        self._hung.discard()

    def _begin(self, call: MonitoredCall) -> None:
        """Note a running call. All calls share one timer, because a broadcast handler's calls are a hot path."""
        self._running[call] = now()
        if self._timer_loop is None or self._timer_loop.is_closed():
            self._timer_loop = running_loop() or background_loop()
            post_unless_closed(self._timer_loop, partial(start_later, HUNG_SECONDS, self._on_timer))

    def _end(self, call: MonitoredCall) -> None:
        self._running.pop(call, None)
        if self._is_hung and self._longest_seconds() < HUNG_SECONDS:
            self._is_hung = False
            self._hung.clear()

    def _longest_seconds(self) -> float:
        return now() - min(self._running.copy().values(), default=now())

    def _on_timer(self) -> None:
        # Mark the timer as expired first, so that a call that begins meanwhile on another thread starts a new timer.
        self._timer_loop = None
        if not self._running:
            # No call is running, so clear any report of a hung call. The report can still be active if the call ended
            # while it was being reported.
            self._hung.clear()
            return
        seconds = self._longest_seconds()
        if seconds >= HUNG_SECONDS:
            self._is_hung = True
            self._hung.report(
                f"a call has not returned after {HUNG_SECONDS:g} s",
                "give what it waits for a timeout; a restart of the process ends the call",
            )
        self._timer_loop = asyncio.get_running_loop()
        start_later(HUNG_SECONDS - seconds % HUNG_SECONDS, self._on_timer)


class MonitoredCall:
    """A context manager around one call. A cancellation is neither a success nor a failure."""

    __slots__ = ("_is_complete", "_monitor")

    def __init__(self, monitor: FunctionMonitor, is_complete: bool) -> None:
        self._monitor = monitor
        self._is_complete = is_complete

    def __enter__(self) -> None:
        self._monitor._begin(self)

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        self._monitor._end(self)
        if isinstance(error, Exception | SystemExit):
            self._monitor.failed(error)
        elif error is None and self._is_complete:
            self._monitor.succeeded()


class Listeners:
    """The application's listeners for one kind of event, each with a monitor.

    Args:
        role: What one of them is, such as ``"listener"``.
        owner: What calls them.
        recipe: The recipe whose logger gets the records.
    """

    def __init__(self, client: Client, role: str, owner: str, *, recipe: str = "") -> None:
        self._client = client
        self._role = role
        self._owner = owner
        self._recipe = recipe
        self._monitors: list[FunctionMonitor] = []
        self._listeners: list[Callable[..., object]] = []

    def add(self, listener: Callable[..., object]) -> None:
        """Add a listener. A blocking program's listener is monitored on the thread that runs it."""
        monitor = FunctionMonitor(self._client, self._role, listener, self._owner, recipe=self._recipe)
        self._monitors.append(monitor)
        monitored = partial(_monitored, monitor)
        self._listeners.append(listener.decorated(monitored) if isinstance(listener, Adapter) else monitored(listener))

    def current(self) -> list[Callable[..., object]]:
        """Return the functions to call, as a copy: a listener may add another."""
        return list(self._listeners)

    def close(self) -> None:
        """End the listeners' problems. The listeners stay registered."""
        for monitor in self._monitors:
            monitor.close()


def _monitored(monitor: FunctionMonitor, function: Callable[..., object]) -> Callable[..., object]:
    async def finish(coroutine: Coroutine[Any, Any, T]) -> T:
        with monitor.call():
            return await coroutine

    @wraps(function, updated=())
    def call(*args: object) -> object:
        with monitor.call(is_complete=False):
            result = call_checked(function, args)
        if inspect.iscoroutine(result):
            return finish(result)
        monitor.succeeded()
        return result

    return call
