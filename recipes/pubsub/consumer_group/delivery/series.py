"""Lets one attempt go from message to message for as long as a quick handler succeeds.

A member with a single slot handles a shard in the order of publication. That keeps each key's order without the key
queues, and the slot need not be freed and reserved between two messages. So an idle shard *lends* its next messages as
a series. A plain handler's thread then also goes on without waiting for the event loop.

Each message still gets a call of its own, with its own task or lock owner, context, stop signal, delivery, hooks and
timeout. Anything but a success first *cuts* the series: the earlier messages are settled, the current one is in flight,
and the later ones return. From then on this is an ordinary attempt, so failures need no code here.

This is a hot path, which the ``coordination`` benchmark covers.
"""

from __future__ import annotations

import _thread
import inspect
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, TypeAlias

from recipes._core.blocking.owner import with_own_locks
from recipes._core.blocking.threads import OnThread
from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.handler_runner import Runner
from recipes._core.stop_signal import StopReason, StopSignal, current_stop
from recipes.client.lease_clock import now
from recipes.pubsub.consumer_group.delivery.delivery import Delivery, DeliveryAttempt
from recipes.pubsub.consumer_group.shard import Shard
from recipes.pubsub.subscriber import Message

SERIES_SECONDS = 0.02
"""The maximum duration of a series, so that its messages are committed and the other shards get their turn."""

Choose: TypeAlias = Callable[[Delivery], tuple[Handler[Any], Any]]
"""Returns a delivery's handler, and the handler's argument. It is called on any thread."""


def begin_series(runner: Runner[Any], choose: Choose, shard: Shard) -> DeliveryAttempt[Any]:
    """Return an attempt that handles a shard's next messages one after another. ``shard.may_lend`` must be true."""
    messages = shard.lend()
    delivery = Delivery(shard, messages[0], 0)
    handler, item = choose(delivery)
    if _suits_series(handler, item):
        return SeriesAttempt(runner, handler, item, delivery, choose, messages)
    shard.take_back(0)
    return DeliveryAttempt(runner, handler, item, delivery)


def _suits_series(handler: Handler[Any], item: object) -> bool:
    """Return whether a call needs no request first, and cannot time out before its series is cut."""
    is_prepared = handler.prepare is None or handler.prepare(item) is None
    return is_prepared and (handler.timeout is None or handler.timeout >= SERIES_SECONDS)


class SeriesAttempt(DeliveryAttempt[Any]):
    """An attempt at the current message of a series, starting with the first of ``messages``."""

    def __init__(
        self,
        runner: Runner[Any],
        handler: Handler[Any],
        item: object,
        delivery: Delivery,
        choose: Choose,
        messages: list[Message],
    ) -> None:
        super().__init__(runner, handler, item, delivery)
        self._choose = choose
        self._messages = messages
        self._shard = delivery._shard
        self._is_plain = isinstance(handler.function, OnThread)
        self._place = 0
        self._is_cut = False
        # The lock is needed because a plain handler's thread advances the series while the event loop may call `cut`.
        self._lock = _thread.RLock()
        self._began_at = now()
        # No message may begin after the lease has ended, even if the process was paused and no timer has fired yet.
        self._ends_at = self._began_at + min(SERIES_SECONDS, self._shard.partition.session.remaining)
        self._timer = runner.loop.call_later(SERIES_SECONDS, self.cut)
        self._shard.partition.lost.add_callback(self.cut)

    def cut(self) -> None:
        """End the series after the current message, and return the remaining messages to the shard. Idempotent."""
        with self._lock:
            if self._is_cut:
                return
            self._is_cut = True
        self._timer.cancel()
        self._shard.partition.lost.remove_callback(self.cut)
        self._shard.take_back(self._place)
        # Add the done callback to the current task, unless it is the first task, which got the callback when it
        # started. The callback detects a task that is cancelled before it begins, or interrupted by Ctrl-C. Later tasks
        # get the callback only here, because most of them succeed before the cut and never need it.
        if self._place and not self._is_plain and self._task is not None:
            self._task.add_done_callback(self._task_ended)
        if self._handler.timeout is not None:
            super()._start_timeout(self._handler.timeout - (now() - self._began_at))

    def _advance(self) -> bool:
        """After a success, make the next message the current one. Return False if the attempt ends instead.

        A handler's thread must hold the lock while it calls this.
        """
        place = self._place + 1
        if place == len(self._messages) or self._runner.lane.must_yield():
            return False
        delivery = Delivery(self._shard, self._messages[place], 0)
        handler, item = self._choose(delivery)
        is_same = handler is self._handler and handler.prepare is None
        if not is_same and not self._may_switch_to(handler, item):
            return False
        time = now()
        handled = self._delivery
        if self._is_cut or time >= self._ends_at or handled._settled:
            return False
        handled._settled = True
        self._place = place
        self._delivery = delivery
        self._handler = handler
        self.item = item
        self._signal = StopSignal(self._runner)
        self._began_at = time
        # Reuse the previous message's trace for the next message if possible, and otherwise begin a new trace. The
        # trace has no span and only records metrics, because series are not used while spans are recorded.
        if self._is_traced:
            trace = handled._trace
            if trace.pass_to(delivery.message, delivery.message.id):
                delivery._cached_trace = trace
            else:
                trace.end()
                self._begin_trace(has_span=False)
        return True

    def _may_switch_to(self, handler: Handler[Any], item: object) -> bool:
        return isinstance(handler.function, OnThread) == self._is_plain and _suits_series(handler, item)

    def _start_timeout(self, seconds: float) -> None:
        """Start no timer for this message. No timeout can expire before :meth:`cut`, which starts the timer."""

    def became_long(self, seconds: float, allowed_seconds: float) -> None:
        # End the series at the current message, because the stored record of a long call names only one message.
        self.cut()
        super().became_long(seconds, allowed_seconds)

    def stop(self, reason: StopReason) -> None:
        self.cut()
        super().stop(reason)

    def _call_blocking(self) -> object:
        while True:
            result = copy_context().run(with_own_locks, self._call_current)
            is_finished = result is None or not inspect.iscoroutine(result)
            with self._lock:
                if not (is_finished and self._advance()):
                    return result
            current_stop.set(self._signal)

    def _call_current(self) -> object:
        self._begin()
        function: Any = self._handler.function
        return function.function(self.item)

    def _end(self, error: BaseException | None) -> None:
        if error is None and not self._is_plain and self._advance():
            # Only the first message's task has a done callback to remove.
            if self._place == 1:
                self._leave_task()
            self._context = self._runner.context.copy()
            self._task = self._create_task(self._call_async(self._handler.function))
        else:
            self.cut()
            super()._end(error)
