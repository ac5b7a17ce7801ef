"""Runs requests with potentially large responses within the response budget.

The general path estimates the response, charges or waits for that many bytes, and only then runs the request. A waiting
request holds no data and pins no revision. Running a read later keeps it linearizable, because the call is still open.
The charge ends when ``done`` returns: by then the transport has charged whatever it could not send.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial

from kvserver import errors
from kvserver.errors import KvError
from kvserver.limits import RESPONSE_PART_BYTES
from kvserver.mvcc.ranges import run
from kvserver.mvcc.requests import ChargePart, SerializedResponse
from kvserver.mvcc.response_size import response_size_bound, response_size_slices, whole_store_bytes
from kvserver.mvcc.txn import Operation
from kvserver.node.core.engine import Engine
from kvserver.node.core.transport import Done, Result
from kvserver.node.read_guard import serve_read
from kvserver.proto.rpc_pb2 import RangeRequest
from kvserver.response_budget import Charge, ResponseBudget

Start = Callable[[Done], None]
"""Runs an admitted request."""

Read = Callable[[ChargePart], Generator[None, None, SerializedResponse]]


class LargeResponses:
    """Admission control for one member's ranges, txns and deletes."""

    def __init__(self, engine: Engine, budget: ResponseBudget) -> None:
        self._engine = engine
        self._store = engine.machine.store
        self._budget = budget

    def range(self, request: RangeRequest, done: Done) -> None:
        """Read a range in slices."""
        read = partial(self._engine.machine.range_slices, request)
        self.try_read(read, partial(self.range_when_admitted, request, done), done)

    def try_read(self, read: Read, without_room: Callable[[], None], done: Done) -> None:
        """Run a read that charges its parts as it builds them, because an estimate would read everything twice.

        If the budget has no room, the read is dropped and ``without_room`` is called instead of ``done``.
        """
        if self._budget.waiting:
            without_room()
            return
        charge = Charge(self._budget)

        def charge_part(size: int) -> None:
            if not charge.try_grow(size):
                raise _NoRoomError

        def attempted(result: Result) -> None:
            if isinstance(result, _NoRoomError):
                charge.release()
                serve_read(without_room, done)
            else:
                _finish(charge, done, result)

        serve_read(lambda: self._engine.add_job(read(charge_part), attempted), attempted)

    def range_when_admitted(self, request: RangeRequest, done: Done) -> None:
        """Read a range that does not fit the budget now."""

        def start(finished: Done) -> None:
            serve_read(lambda: self._engine.add_job(self._engine.machine.range_slices(request), finished), finished)

        self.admit(request, start, done, in_slices=True)

    def admit(self, request: Operation, start: Start, done: Done, *, in_slices: bool) -> None:
        """Call ``start`` once the budget has room for the request's response, or fail the request without running it.

        Args:
            request: a range, txn or delete.
            start: runs the request; it may raise :class:`KvError`.
            done: the completion callback.
            in_slices: whether the request reads too many keys to estimate its response in one step.
        """
        if not self._budget.limit_bytes:
            _start(start, done)
            return
        # Computing the exact size would read the data an extra time. Use a cheap upper bound instead, if it is small
        # and the memory budget has room for it.
        bound = None if self._budget.is_tight else response_size_bound(self._store, request)
        if bound is not None and bound <= RESPONSE_PART_BYTES and self._budget.has_room(bound):
            self._charge(bound, start, done)
            return
        steps = response_size_slices(self._store, request)
        if not in_slices:
            self._charge(run(steps), start, done)
            return
        size = 0

        def estimate() -> Generator[None, None, bytes]:
            nonlocal size
            size = yield from steps
            return b""

        def estimated(result: Result) -> None:
            if isinstance(result, KvError):
                done(result)
            else:
                self._charge(size, start, done)

        self._engine.add_job(estimate(), estimated)

    def _charge(self, size: int, start: Start, done: Done) -> None:
        # Always allow a response as large as the whole store, because memory has room for one such copy. Only a txn
        # that reads the same keys repeatedly can be larger.
        size_max = max(self._budget.capacity_bytes, whole_store_bytes(self._store))
        if size > size_max:
            done(errors.ResponseTooLargeError.of(size, size_max))
            return
        charge = Charge(self._budget)
        finished = partial(_finish, charge, done)

        def admitted(error: KvError | None) -> None:
            if error is None:
                _start(start, finished)
            else:
                finished(error)

        if charge.try_grow(size):
            admitted(None)
        else:
            charge.wait(size, admitted)


class _NoRoomError(KvError):
    """Ends the first attempt at a read. It never reaches a client."""


def _start(start: Start, done: Done) -> None:
    try:
        start(done)
    except KvError as error:
        done(error)


def _finish(charge: Charge, done: Done, result: Result) -> None:
    try:
        done(result)
    finally:
        charge.release()
