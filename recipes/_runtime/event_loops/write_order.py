"""Keeps one thread's writes in the order of its calls, also after an interrupt.

An interrupted call returns while its write may still be in flight. The thread's next write could overtake that one: on
the other connection (:mod:`recipes.client.transport.direct_connection`), or in a server that handles requests
concurrently. So a blocking caller's write is never reset once it is sent, and the thread's later writes wait for its
response or its deadline. So do its revocations, which would release its locks. Reads and other threads do not wait.

A broken connection does not end that wait, because a proxy may still forward the request.
"""

from __future__ import annotations

import asyncio
import threading
from contextvars import Context, ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from kvserver.errors import Code
from kvserver.system.clock import continuous_time as now
from kvserver.wire.errors import GrpcError
from recipes._runtime.error_classification import is_definite_failure
from recipes._runtime.event_loops.forking import after_fork_in_child
from recipes.errors import DeadlineExceededError

# This is imported only for type checking, because importing a recipe must not load the HTTP/2 stack.
if TYPE_CHECKING:
    from kvserver.wire.client import UnaryFuture

_KEY_VALUE_SERVICE = b"/etcdserverpb.KV/"

_INCONCLUSIVE_CODES = (Code.UNAVAILABLE, Code.CANCELLED, Code.INTERNAL)
"""What a broken connection or a reset stream becomes, and what a proxy reports if its own connection has broken."""


@dataclass(slots=True, eq=False)
class BlockingCall:
    """One call of the blocking API.

    Attributes:
        thread: The id of the thread that made it.
        is_interrupted: Whether that thread has stopped waiting for it.
        blocked_task: The asyncio task that made it, until it returns. That task's whole event loop is blocked.
    """

    thread: int
    is_interrupted: bool = False
    blocked_task: asyncio.Task[Any] | None = None


blocking_call: ContextVar[BlockingCall | None] = ContextVar("recipes_blocking_call", default=None)
"""The call for which a task on the background loop runs."""


_busy_orders: set[WriteOrder] = set()
"""Those that have a write in flight."""

after_fork_in_child(_busy_orders.clear)


def has_interrupted_writes() -> bool:
    """Return whether any client of this process has an interrupted write in flight. Safe on any thread."""
    return any(call.is_interrupted for order in _busy_orders.copy() for call in order._in_flight.copy().values())


class WriteOrder:
    """The writes that blocking calls have in flight on one channel. Only the background loop changes them."""

    def __init__(self) -> None:
        self._in_flight: dict[asyncio.Future[Any], BlockingCall] = {}

    def add(self, write: UnaryFuture, path: bytes) -> None:
        """Track a write that the current task has sent."""
        call = blocking_call.get()
        if call is not None and path.startswith(_KEY_VALUE_SERVICE):
            write.runs_to_end = True
            self._track(write, call)

    def add_interrupted(self, outcome: asyncio.Future[Any]) -> None:
        """Track a write that the current task's thread sent itself before it was interrupted."""
        call = blocking_call.get()
        assert call is not None
        self._track(outcome, BlockingCall(call.thread, is_interrupted=True))

    def _track(self, write: asyncio.Future[Any], call: BlockingCall) -> None:
        self._in_flight[write] = call
        _busy_orders.add(self)
        write.add_done_callback(self._ended)

    def _ended(self, write: asyncio.Future[Any]) -> None:
        if (successor := _outcome_of(write)) is not write:
            self._track(successor, self._in_flight[write])
        elif not write.cancelled() and (error := write.exception()) is not None and _is_unanswered(error):
            # The write failed without a response and may still be applied, so keep tracking it until its deadline. The
            # `exception()` call above also marks the error as retrieved. Otherwise asyncio would log the error, because
            # the interrupted caller never reads it.
            self._track(_deadline_of(cast("UnaryFuture", write)), self._in_flight[write])
        del self._in_flight[write]
        if not self._in_flight:
            _busy_orders.discard(self)

    def is_clear(self) -> bool:
        """Return whether the calling thread may send a write itself."""
        return not self._in_flight or not self._interrupted(threading.get_ident(), None)

    async def wait(self, path: bytes, timeout: float) -> float:
        """Wait for the interrupted writes of the current task's thread, and return what is left of ``timeout``.

        Raises:
            DeadlineExceededError: the timeout expired first.
        """
        call = blocking_call.get() if self._in_flight else None
        if call is None or not path.startswith(_KEY_VALUE_SERVICE):
            return timeout
        if not self._interrupted(call.thread, call):
            return timeout
        deadline = now() + timeout
        try:
            async with asyncio.timeout(timeout):
                await self.wait_for_interrupted()
        except TimeoutError:
            raise DeadlineExceededError(
                f"the write was not sent in {timeout:g} s: an interrupted write of this thread is still in flight"
            ) from None
        return deadline - now()

    async def wait_for_interrupted(self) -> None:
        """Wait until each interrupted write of the current task's thread has had its response or its deadline."""
        call = blocking_call.get()
        while call is not None and (earlier := self._interrupted(call.thread, call)):
            # The loop checks again after this wait, because a write that ends without a response is replaced by a
            # future that waits for the write's deadline.
            await asyncio.wait(earlier)

    def _interrupted(self, thread: int, besides: BlockingCall | None) -> list[asyncio.Future[Any]]:
        return [
            _outcome_of(write)
            for write, call in self._in_flight.copy().items()
            if call.is_interrupted and call.thread == thread and call is not besides
        ]


def _is_unanswered(error: BaseException) -> bool:
    """Return whether a write has failed before its deadline, and may nevertheless still be applied."""
    if not isinstance(error, GrpcError) or error.code not in _INCONCLUSIVE_CODES:
        return False
    return error.sent and not is_definite_failure(error.code, error.message)


def _deadline_of(write: UnaryFuture) -> asyncio.Future[None]:
    loop = write.get_loop()
    passed: asyncio.Future[None] = loop.create_future()
    loop.call_at(write.deadline or 0, passed.set_result, None, context=Context())
    return passed


def _outcome_of(write: asyncio.Future[Any]) -> asyncio.Future[Any]:
    """Return the future that receives a write's response, which is another one after a cancellation."""
    successor: UnaryFuture | None = getattr(write, "successor", None)
    return write if successor is None else successor
