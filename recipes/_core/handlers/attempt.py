"""One attempt at a job, a message or a cron run, from its slot to its settlement, for async and plain functions. ::

    start --> _prepare (only if it needs a request) --> _call --> _end --> _settle --> the slot is free
                                                          |         |
                     on a task, or on a pooled thread ----+         +--> _ack_later: a success needs no request yet

:meth:`Attempt.stop` sets the one stop signal. After it the function never begins, and waits for its locks end. An async
function is cancelled. A plain one cannot be, so it keeps its slot until it returns, unless it outlives its timeout or
its service's drain period. An attempt that began is counted, however it ends.

These are callbacks instead of one coroutine, so that a plain function that succeeds needs no task. Hot path: the
``tasks`` benchmark covers it.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, Generic, Protocol, TypeVar, cast

from recipes._base.arguments import check_timeout
from recipes._base.callables import (
    ABANDONED,
    UNWIND_SECONDS,
    check_function,
    from_application,
    function_name,
    perform_handler,
    run_in_background,
    self_cancellation_error,
)
from recipes._base.instruments import has_provider
from recipes._base.loggers import for_recipe, get_logger
from recipes._core.blocking.threads import REMIND_SECONDS, HeldRight, OnThread, ThreadCall
from recipes._core.handlers.crash_isolation import Suspicion
from recipes._core.handlers.handler_runner import Runner
from recipes._core.handlers.tracebacks import without_frames
from recipes._core.stop_signal import AttemptStoppedError, StopReason, StopSignal, current_stop
from recipes._core.telemetry import AttemptTrace
from recipes.client.cancellation import past_deadline
from recipes.client.lease_clock import now
from recipes.client.session import loss_log_level
from recipes.errors import SessionLostError

logger = get_logger("recipes._parts.handling")

T = TypeVar("T")


class Claim(HeldRight, Protocol):
    """What an attempt holds; see :class:`recipes.locks.fencing.Held`."""

    _given_up: bool

    def check(self) -> None:
        """Raise ``SessionLostError`` if it was lost."""

    def lost_error(self) -> SessionLostError:
        """Return that error."""


@dataclass(frozen=True, slots=True)
class Handler(Generic[T]):
    """A function for jobs, messages or cron runs, and the rules of its attempts.

    Attributes:
        function: Takes one item. It runs on the event loop, unless it is an
            :class:`~recipes._core.blocking.threads.OnThread`.
        timeout: Seconds per attempt, or None for no limit.
        prepare: Returns what has to be awaited before the function, or None. If that gives False, the function is
            skipped, and an item that it has not settled is acknowledged.
        on_error: Gets a failure first, and may settle the item. Returns whether that needs no further report.
    """

    function: Callable[[T], object]
    timeout: float | None = None
    prepare: Callable[[T], Callable[[], Awaitable[bool]] | None] | None = None
    on_error: Callable[[T, Exception], Awaitable[bool]] | None = None

    @classmethod
    def checked(cls, function: Callable[[T], object], timeout: float | timedelta | None = None) -> Handler[T]:
        """Validate a caller's arguments."""
        return cls(check_function("handler", function), check_timeout(timeout))


class Attempt(Generic[T]):
    """Calls a handler once. Each recipe's subclass says how its item is settled.

    Args:
        runner: The loop that owns the slot.
        handler: The function.
        item: Its argument.
        held: The claim. Losing it stops the attempt.
        suspicion: What the job's earlier crashes imply.
        steps: Requests that come before the function, like the result of :attr:`Handler.prepare`.
    """

    trace: AttemptTrace
    """Its span and log fields, which the subclass provides. A success reads them only if telemetry is configured."""

    def __init__(
        self,
        runner: Runner[Any],
        handler: Handler[T],
        item: T,
        held: Claim | None = None,
        suspicion: Suspicion = Suspicion.NONE,
        steps: tuple[Callable[[], Awaitable[bool]], ...] = (),
    ) -> None:
        if handler.prepare is not None and (step := handler.prepare(item)) is not None:
            steps = (*steps, step)
        self.item = item
        self.suspicion = suspicion
        self.may_follow = isinstance(handler.function, OnThread) and not steps and runner.allows_followers
        self._runner = runner
        self._handler = handler
        self._held = held
        self._steps = steps
        self._signal = StopSignal()
        self._context = runner.context.copy()
        self._task: asyncio.Task[None] | None = None  # prepares, calls an async function, or settles
        self._thread: ThreadCall[object] | None = None
        self._clean_ups: list[Callable[[], object]] = []
        self._follower: Attempt[T] | None = None
        self._began_at = 0.0
        self._returned_at = 0.0  # on its thread, whose hand-offs say nothing about the next job
        self._is_traced = False
        self._has_ended = False
        if held is not None:
            held.lost.add_callback(self._claim_lost)

    @property
    def _logger(self) -> logging.Logger:
        return for_recipe(logger, self._runner.recipe)

    # from the slot to the function

    def start(self) -> None:
        """Begin in a slot."""
        if has_provider():
            self._context.run(self._begin_trace)
        if self._steps:
            self._run_on_loop(self._prepare())
        else:
            self._context.run(self._call)

    def _begin_trace(self, *, has_span: bool = True) -> None:
        self._is_traced = True
        self.trace.begin(has_span=has_span)

    async def _prepare(self) -> None:
        try:
            for step in self._steps:
                self._signal.check()
                if not await step():
                    return self._end(None)
        except (Exception, asyncio.CancelledError) as error:
            return self._end(error)
        self._leave_task()
        return self._call()

    def _call(self) -> None:
        if isinstance(self._handler.function, OnThread):
            self._call_on_thread()
            self._watch_thread()
        else:
            self._run_on_loop(self._call_async(self._handler.function, self.item))
            self._watch_duration()

    def _watch_duration(self) -> None:
        long_calls = self._runner.long_calls
        if long_calls is not None and long_calls.awaits_start:
            long_calls.started(self)
        if self._handler.timeout is not None:
            self._start_timeout(self._handler.timeout)

    def _start_timeout(self, seconds: float) -> None:
        self._after(seconds, self._time_out)

    def _begin(self) -> None:
        """Pass the point after which the attempt counts. Reading ``lost`` also checks the lease's deadline."""
        self._signal.check()
        if self._held is not None:
            self._held.check()
        self._signal.has_begun = True
        self._began_at = now()

    # an async function

    async def _call_async(self, function: Callable[..., object], *args: object) -> None:
        current_stop.set(self._signal)
        try:
            self._begin()
            await perform_handler(function, *args)
        except (Exception, asyncio.CancelledError) as error:
            self._end(error)
        else:
            self._end(None)

    def _run_on_loop(self, work: Coroutine[Any, Any, None]) -> None:
        loop = self._runner.loop
        factory = loop.get_task_factory()
        if factory is not None and _is_eager(factory):  # it would enter the context again, which breaks the whole loop
            self._task = asyncio.Task(work, loop=loop, name="recipes-job", context=self._context)
        else:
            self._task = loop.create_task(work, name="recipes-job", context=self._context)
        self._task.add_done_callback(self._task_ended)

    def _leave_task(self) -> None:
        if self._task is not None:
            self._task.remove_done_callback(self._task_ended)
            self._task = None

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        """End the settlement, or an attempt whose task was cancelled before it began or was hit by Ctrl-C."""
        error = None if task.cancelled() else task.exception()
        if not self._has_ended:
            self._signal.set(StopReason.DRAIN)
            self._end(asyncio.CancelledError())
            return
        self._task = None
        self._finish()
        if isinstance(error, Exception):
            raise error

    # a plain function

    @property
    def is_on_thread(self) -> bool:
        """Whether a plain function is running, and has not been abandoned."""
        return self._thread is not None

    def _call_on_thread(self) -> None:
        self._thread = ThreadCall(self._call_blocking, self._signal, self._runner.recipe)
        self._thread.start(self._leave_thread)

    def _watch_thread(self) -> None:
        self._runner.activity.running += 1
        self._watch_duration()

    def _call_blocking(self) -> object:
        self._begin()
        result = cast("OnThread[object]", self._handler.function).function(self.item)
        self._returned_at = now()
        if self.may_follow and self._signal.reason is None and not inspect.iscoroutine(result):
            self._follower = self._runner.lane.follower(self)
        return result

    def _leave_thread(self) -> None:
        """Report to the loop, and go on with the next prefetched item without waiting for it."""
        follower = self._follower
        if follower is not None and has_provider():
            follower._begin_trace(has_span=False)  # a span needs the loop, and tracing may have just been configured
        self._runner.post(self._thread_ended, is_urgent=follower is None)
        if follower is not None:
            follower._context.copy().run(follower._call_on_thread)  # the loop may enter the original

    def _thread_ended(self) -> None:
        if (follower := self._follower) is not None:
            self._follower = None
            follower._watch_thread()
        if self._thread is None:  # abandoned, or posted again after an interrupt
            self._returned_late()
            return
        try:
            result = self._leave_thread_call().outcome()
        except Exception as error:
            self._end(error)
            return
        if inspect.iscoroutine(result):  # from a lambda or a plain wrapper; it belongs on the loop
            self._run_on_loop(self._call_async(lambda: result))
        else:
            self._end(None)

    def _leave_thread_call(self) -> ThreadCall[object]:
        call = self._thread
        assert call is not None, "a plain function is running"
        self._thread = None
        self._runner.activity.end()
        return call

    # a long call

    @property
    def running_since(self) -> float | None:
        """When the function began, on the monotonic clock, or None if it has not or the attempt has ended."""
        if self._has_ended:
            return None
        return self._began_at or None

    @property
    def timeout(self) -> float | None:
        """The handler's timeout."""
        return self._handler.timeout

    def became_long(self, seconds: float, allowed_seconds: float) -> None:
        """React to a function that has run for ``seconds``, and will be overdue after ``allowed_seconds`` in total."""

    def way_out(self) -> str:
        """Say how an operator gets past this call."""
        return "restart the process"

    # stopping

    def stop(self, reason: StopReason) -> None:
        """Set the stop signal. At the end of a drain, a settlement that takes long continues in the background."""
        if self._has_ended:
            if reason is StopReason.DRAIN and self._task is not None:
                self._runner.loop.call_soon(self._task.cancel)  # after its first step
            return
        self._signal.set(reason)
        function = self._handler.function
        if self._task is not None:
            self._task.cancel(ABANDONED if reason is StopReason.TIMEOUT else None)
        elif self._thread is not None and isinstance(function, OnThread) and reason is not StopReason.TIMEOUT:
            self._wait_for_thread(function, reason)

    def _wait_for_thread(self, function: OnThread[object], reason: StopReason) -> None:
        if (deadline := function.deadline()) is not None:
            deadline.add_done_callback(self._abandon_after_drain)
            self._clean_ups.append(partial(deadline.remove_done_callback, self._abandon_after_drain))
        if reason is not StopReason.DRAIN:
            self._after(REMIND_SECONDS, partial(function.remind, self._signal.label, self._runner.recipe))
        elif deadline is None:
            self._logger.warning("%r runs on a thread, which cannot be cancelled: waiting for its outcome", function)

    def _claim_lost(self) -> None:
        if self._held is not None and not self._held._given_up:  # settling a job sets ``lost`` too
            self.stop(StopReason.LOST)

    def _time_out(self) -> None:
        self.stop(StopReason.TIMEOUT)
        if self._task is None:
            self.abandon()
        else:
            self._after(UNWIND_SECONDS, self.abandon)

    def _abandon_after_drain(self, _: object) -> None:
        if self._thread is not None:
            self._thread.keep(self._holds())
        self.abandon()

    def abandon(self) -> None:
        """End a stopped attempt although its function is still running."""
        if self._has_ended:
            return
        function = self._handler.function
        if self._thread is not None and isinstance(function, OnThread):
            self._leave_thread_call().discard()
            function.report_abandoned(self._signal.label, self._runner.recipe)
        elif self._task is not None:
            run_in_background(self._task)
            self._task.add_done_callback(lambda _: self._returned_late())
            self._logger.warning("%s is still running after cancellation; abandoning it", function_name(function))
        self._end(asyncio.CancelledError())

    def _after(self, seconds: float, callback: Callable[[], None]) -> None:
        self._clean_ups.append(self._runner.loop.call_later(seconds, callback, context=self._context).cancel)

    # from the function to the free slot

    def _end(self, error: BaseException | None) -> None:
        """Settle the item with the function's outcome, once."""
        if self._has_ended:
            return
        failure = self._failure(error)
        self._has_ended = True
        if (long_calls := self._runner.long_calls) is not None:
            has_succeeded = failure is None and self._signal.has_begun
            long_calls.ended(self, now() - self._began_at if has_succeeded else None)
        self._leave_task()
        while self._clean_ups:
            self._clean_ups.pop()()
        if self._held is not None:
            self._held.lost.remove_callback(self._claim_lost)
        if failure is None and self._ack_later():
            self._finish()
        else:
            self._run_on_loop(self._conclude(failure))

    def _failure(self, error: BaseException | None) -> BaseException | None:
        """Return what the item is settled with: None for a success, and a cancellation if it does not count."""
        if self._signal.reason is StopReason.TIMEOUT:
            failure = self._timeout_error()
            failure.__cause__ = error if error is not None and error.__traceback__ else None  # shows where it hung
            return failure
        if error is not None and not isinstance(error, asyncio.CancelledError | AttemptStoppedError):
            return error
        if self._held is not None and not self._held._given_up and self._held.lost.is_set():
            return self._held.lost_error()
        if error is None:
            return None
        is_own_doing = self._signal.reason is None and not self._runner.is_stopping()
        if is_own_doing and isinstance(error, asyncio.CancelledError):
            failure = self_cancellation_error()  # a release would repeat the job forever
            failure.__cause__ = error
            return failure
        return AttemptStoppedError(StopReason.DRAIN) if self._signal.has_begun else asyncio.CancelledError()

    def _timeout_error(self) -> Exception:
        return TimeoutError(f"the handler timed out after {self._handler.timeout:g} s")

    async def _conclude(self, failure: BaseException | None) -> None:
        """Settle the item, and report a failure while the attempt's span is still current."""
        is_fault = isinstance(failure, Exception) and not isinstance(failure, AttemptStoppedError)
        try:
            with past_deadline(self._signal.reason is StopReason.DRAIN):
                if is_fault and await self._recover_or_report(cast(Exception, failure)):
                    return
                await self._settle(failure)
        except Exception as error:
            self._report_unsettled(error)
            without_frames(error)
        if failure is not None and not is_fault:
            self.trace.failed(asyncio.CancelledError())

    async def _recover_or_report(self, error: Exception) -> bool:
        """Return whether ``on_error`` has settled the item. If not, log the failure now: settling may take long."""
        is_recovered = False
        try:
            if self._handler.on_error is not None:
                is_recovered = await self._handler.on_error(self.item, error)
        finally:
            if not is_recovered:
                self._report(error)
        return is_recovered

    def _report(self, error: Exception) -> None:
        """Log the function's failure."""
        if isinstance(error, SessionLostError):
            self._report_unsettled(error)
            return
        self.trace.failed(error)
        fields = self.trace.fields
        self._logger.error(
            "%s: %s failed on attempt %d",
            str(self),
            function_name(self._handler.function),
            fields["attempt"],
            exc_info=from_application(error),
            extra=fields,
        )

    def _report_unsettled(self, error: Exception) -> None:
        """Log why the attempt's outcome could not be stored."""
        self.trace.failed(error)
        fields = self.trace.fields
        if not isinstance(error, SessionLostError):
            attempt = fields["attempt"]
            self._logger.error("%s: attempt %d could not be recorded", str(self), attempt, exc_info=error, extra=fields)
        elif self._signal.has_begun:
            self._logger.log(loss_log_level(), "%s", error, extra=fields)

    def _finish(self) -> None:
        if self._is_traced:
            self.trace.end()
        self._runner.lane.ended(self)

    # what each recipe provides

    def _holds(self) -> Iterable[HeldRight]:
        """Return the rights under which the function runs."""
        return () if self._held is None else (self._held,)

    def _returned_late(self) -> None:
        """React to the end of an abandoned function. This may be called more than once."""

    def _ack_later(self) -> bool:
        """Acknowledge a success without a request of its own, and return whether that was possible."""
        return False

    async def _settle(self, failure: BaseException | None) -> None:
        """Acknowledge the item, or count a failure. ``AttemptStoppedError`` needs no backoff; see :meth:`_failure`."""
        raise NotImplementedError

    def __str__(self) -> str:
        """Return what the log calls the item, such as ``job 7 of queue 'mail'``."""
        return repr(self.item)


def _is_eager(factory: object) -> bool:
    """Return whether this is one of asyncio's eager task factories. They are closures of the same code."""
    eager = getattr(asyncio, "eager_task_factory", None)  # since Python 3.12
    return eager is not None and getattr(factory, "__code__", None) is eager.__code__
