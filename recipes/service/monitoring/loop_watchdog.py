"""Reports that a started service's event loop is blocked.

Leases are renewed on their own thread, so such a process keeps its leaderships, shards and jobs. Its timeouts and its
usual problem reports do not work, because they need the blocked loop. The watchdog therefore runs on the lease loop,
and stores the problem through a thread, a connection and a lease of its own. It gives nothing up, because the blocking
call may still return and rely on those leaderships, shards and jobs. The liveness probe fails only while the store
responds, because the call may just be waiting for the store.

The watchdog counts its checks instead of measuring time. A suspended process makes no checks, so a suspension raises no
alarm.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import sys
import threading
from datetime import UTC, datetime, timedelta
from functools import partial
from traceback import walk_stack
from types import FrameType, TracebackType

from recipes._core.blocking.pooled_caller import current_frames
from recipes._core.loop_monitor import LoopMonitor
from recipes._core.problems import ProblemReporter
from recipes._runtime.event_loops.background import lease_loop, temporary_loop
from recipes._runtime.event_loops.concurrency import start_os_thread
from recipes._runtime.event_loops.cross_thread import post_unless_closed, run_on_loop
from recipes._runtime.lifecycle import first_of
from recipes._runtime.loggers import get_logger
from recipes._runtime.problem import Problem
from recipes.client.client import Client, client_for
from recipes.errors import ClientError, is_outage
from recipes.service.keys import problems_prefix
from recipes.service.monitoring.problem_record import keep_stored

logger = get_logger(__name__)

BLOCKED_SECONDS = 20.0
"""How long the loop must run no callback before that is a problem."""

CHECKS = 10
"""How often the watchdog checks within that time."""

_KIND = "event_loop_blocked"
_REMEDY = (
    "move that call to a thread with asyncio.to_thread(), or make its handler a plain function; if it hangs, restart "
    "the process, which keeps its locks, leaderships, shards and jobs until then"
)

_CALLING_PACKAGES = sys.stdlib_module_names | {"recipes", "tornado"}
"""Packages that call the application's plain functions on the loop."""

_Stack = list[tuple[FrameType, int]]
"""Frames and their current lines, innermost first."""

POLL_SECONDS = 3.0

TIMEOUT_SECONDS = 2.0


class LoopWatchdog:
    """Watches the running event loop until it is closed. Create and close it on that loop."""

    def __init__(self, client: Client, service: str, ttl: int | timedelta) -> None:
        self._connect = partial(client_for, client._core.config, client.namespace)
        self._service = service
        self._subject = f"service {service!r}"
        self._ttl = ttl
        self._problem = ProblemReporter(client, logger, _KIND, self._subject)
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._has_responded = True
        self._poll: StorePoll | None = None
        """Polls the store while the loop is reported as blocked, and is None otherwise."""
        self._lease_loop = lease_loop()
        self._task: asyncio.Task[None] | None = None
        self._loops = LoopMonitor(client, self._subject)
        post_unless_closed(self._lease_loop, self._start)

    @property
    def is_blocked(self) -> bool:
        """Whether the loop is blocked. Safe on any thread."""
        return self._poll is not None and not self._has_responded

    @property
    def is_stuck(self) -> bool:
        """Whether the loop is blocked although the store responds, so that no outage is to blame. Thread-safe."""
        poll = self._poll
        return self.is_blocked and poll is not None and poll.responds

    def close(self) -> None:
        """Stop watching. A stored problem is deleted in the background."""
        self._problem.discard()
        post_unless_closed(self._lease_loop, self._cancel)

    def _respond(self) -> None:
        # Update the thread each time, because a loop that was stopped can continue on another thread.
        self._thread = threading.get_ident()
        self._has_responded = True
        self._problem.clear()

    # The methods below run on the lease loop, which keeps running while the service's loop is blocked.

    def _start(self) -> None:
        self._task = self._loops.start(self._watch(), "watches its event loop", name="recipes-watchdog")

    def _cancel(self) -> None:
        self._loops.close()
        if self._task is not None:
            self._task.cancel()

    async def _watch(self) -> None:
        while not self._loop.is_closed():
            if self._has_responded:
                self._has_responded = False
                post_unless_closed(self._loop, self._respond)
            if await self._stays_blocked(CHECKS):
                self._poll = StorePoll()
                try:
                    await first_of(self._report(self._poll), self._stays_blocked(None))
                finally:
                    self._poll = None

    async def _stays_blocked(self, checks: int | None) -> bool:
        """Return True after this many checks, or False once the loop responds or does not run. None sets no limit."""
        for _ in itertools.islice(itertools.count(), checks):
            await asyncio.sleep(BLOCKED_SECONDS / CHECKS)
            if self._has_responded or not self._loop.is_running():
                return False
        return True

    async def _report(self, poll: StorePoll) -> None:
        """Log the problem, and keep it stored until cancelled."""
        # Get the stack of the blocked loop's thread. Under gevent there may be none, because `_thread` then identifies
        # a greenlet and not a thread.
        frame = current_frames(self._thread).get(self._thread)
        stack = [] if frame is None else list(walk_stack(frame))
        cause = f"its event loop has been blocked for more than {BLOCKED_SECONDS:g} s{_location(stack)}"
        # Log on a separate thread. The blocked loop may hold a log handler's lock, and waiting for that lock here would
        # stop the lease renewals.
        report = partial(self._problem.report, cause, _REMEDY, error=_as_error(stack))
        start_os_thread(report, "recipes-watchdog", daemon=True)
        problem = Problem(_KIND, self._subject, cause, _REMEDY, datetime.now(UTC))
        # Store the problem from a temporary event loop instead of the lease loop. A failed request is logged, so it
        # could also block on the log handler's lock.
        with temporary_loop("recipes-watchdog") as loop:
            await run_on_loop(self._store(problem, poll), loop)

    # The method below runs on the temporary loop.

    async def _store(self, problem: Problem, poll: StorePoll) -> None:
        async with self._connect() as client:
            polling = poll.run(client, problems_prefix(self._service))
            await first_of(keep_stored(client, self._service, self._ttl, problem), polling)


def _location(stack: _Stack) -> str:
    """Describe the blocking line: the outermost application frame since the last ``await``, or else the innermost."""
    if not stack:
        return ""
    resumed = (depth for depth, (frame, _) in enumerate(stack) if _is_resumption(frame))
    since_await = stack[: next(resumed, 0) + 1]
    of_application = [entry for entry in since_await if _package(entry[0]) not in _CALLING_PACKAGES]
    frame, line = of_application[-1] if of_application else stack[0]
    return f" in {frame.f_code.co_name}() at {frame.f_code.co_filename}:{line}"


def _is_resumption(frame: FrameType) -> bool:
    """Return whether a frame is a coroutine, or belongs to the loop that has called a plain callback."""
    # Match only the asyncio frames that run callbacks, because the blocking code may itself be inside an asyncio
    # function such as `call_soon_threadsafe`.
    runs_callbacks = _package(frame) == "asyncio" and frame.f_code.co_name in ("_run", "run")
    return runs_callbacks or bool(frame.f_code.co_flags & inspect.CO_COROUTINE)


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _as_error(stack: _Stack) -> TimeoutError | None:
    """Return the stack as an exception's traceback, which log handlers and error trackers know how to show."""
    traceback = None
    for frame, line in stack:
        traceback = TracebackType(traceback, frame, frame.f_lasti, line or 0)
    return None if traceback is None else TimeoutError("the event loop is blocked here").with_traceback(traceback)


class StorePoll:
    """Reads a key repeatedly. A rejection counts as a response too, so no permission is needed.

    This class checks whether the store responds while a service's event loop is blocked, to see if an outage is the
    cause.

    Attributes:
        responds: Whether the store responds. The first response after an outage does not count yet, to give the blocked
            call time to reconnect too.
    """

    responds = False

    async def run(self, client: Client, key: str) -> None:
        """Poll until cancelled."""
        was_down = False
        while True:
            is_down = False
            try:
                await client.get(key, timeout=TIMEOUT_SECONDS)
            except ClientError as error:
                is_down = is_outage(error)
            self.responds = not is_down and not was_down
            was_down = is_down
            await asyncio.sleep(POLL_SECONDS)
