"""Faults that hit single requests and watches of a worker, while its connection stays up.

An outage makes a client start over, which hides a missing retry, a gap before a watch, or a missing guard. These faults
stand between the member and its methods, and know only the protocol.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from kvserver.errors import Code, TooManyRequestsError
from kvserver.proto import rpc_pb2
from kvserver.proto.kv_pb2 import Event
from kvserver.wire.handlers import RequestHead, Responder, ServerStream, StreamHandler, StreamMethod, UnaryMethod
from tests.campaigns.engine_model.fleet import TTL, Fleet, Worker
from tests.campaigns.engine_model.network import Methods, Network
from tests.campaigns.engine_model.script import (
    DelayEvents,
    DelayResponses,
    DelayWatches,
    FailRequests,
    LateWrite,
    RequestFault,
)

KV = b"/etcdserverpb.KV/"
GRANT = b"/etcdserverpb.Lease/LeaseGrant"
REVOKE = b"/etcdserverpb.Lease/LeaseRevoke"
WATCH = b"/etcdserverpb.Watch/Watch"

EXPIRY_SECONDS = TTL + 1.0
"""By then the member has ended the leases of a worker that is cut off."""

REJECTED = (TooManyRequestsError.code, TooManyRequestsError.message)

TIMED_OUT = (Code.DEADLINE_EXCEEDED, "context deadline exceeded")
"""This error leaves the outcome open. Unlike ``UNAVAILABLE``, it does not make a client leave its only server."""


class Change(NamedTuple):
    """A put or a deletion that the member has applied."""

    key: str
    is_put: bool


@dataclass(eq=False)
class _ActiveFault:
    """A step whose time has come.

    Attributes:
        slot: The slot that it hits, or None for all.
        seen: How many requests have matched it.
        held: What it has held back, in order.
    """

    step: Any
    slot: int | None
    ends_at: float
    seen: int = 0
    victims: set[Worker] = field(default_factory=set)
    held: list[Callable[[], None]] = field(default_factory=list)


class RequestFaults:
    """Takes the steps that are a :class:`RequestFault`. Only workers are hit.

    Args:
        on_late_write: Gets what a write has changed that arrived after its sender's leases had ended.
    """

    def __init__(
        self,
        network: Network,
        fleet: Fleet,
        log: Callable[[str], None],
        on_late_write: Callable[[Worker, list[Change]], None],
    ) -> None:
        self._world = network.world
        self._member = network.member
        self._fleet = fleet
        self._log = log
        self._on_late_write = on_late_write
        self._active: list[_ActiveFault] = []
        self._lease_owners: dict[int, Worker] = {}
        self._key_owners: dict[bytes, Worker] = {}
        self._deposed: dict[Worker, asyncio.Event] = {}
        self._late_writes: list[asyncio.Task[None]] = []
        network.intercept(self._wrap)
        network.observe("", self._follow_leased_keys)

    async def take(self, step: RequestFault) -> None:
        """Apply a fault on the member's loop, and return when all that it has held back has arrived."""
        done = asyncio.Event()
        task = self._member.spawn(self._apply(step))
        task.add_done_callback(lambda _: done.set())
        await done.wait()
        task.result()

    async def _apply(self, step: RequestFault) -> None:
        slot = None if step.worker is None else self._fleet.worker(step.worker).slot
        fault = _ActiveFault(step, slot, self._world.now + step.seconds)
        self._active.append(fault)
        await asyncio.sleep(step.seconds)
        self._active.remove(fault)
        for release in fault.held:
            release()
        await asyncio.gather(*self._late_writes)

    def _faults(self, kind: type[RequestFault], worker: Worker) -> list[_ActiveFault]:
        return [fault for fault in self._active if isinstance(fault.step, kind) and fault.slot in (None, worker.slot)]

    def _worker_at(self, peer: str) -> Worker | None:
        host = peer.rpartition(":")[0]
        return next((worker for worker in self._fleet.workers if worker.name == host), None)

    def _wrap(self, methods: Methods) -> Methods:
        wrapped = dict(methods)
        for path, method in methods.items():
            if path.startswith(KV) or path in (GRANT, REVOKE):
                wrapped[path] = UnaryMethod(partial(self._call, method))
        wrapped[WATCH] = StreamMethod(partial(self._open_watches, methods[WATCH]), endless=True)
        return wrapped

    # requests

    def _call(self, method: UnaryMethod, responder: Responder, stream_id: int, head: RequestHead, body: bytes) -> None:
        def execute(through: Responder) -> None:
            method.handler(through, stream_id, head, body)

        worker = self._worker_at(responder.peer)
        if worker is None:
            execute(responder)
            return
        if head.path == GRANT:
            responder = _Tap(responder, partial(self._note_lease, worker))
        if (failure := self._next_failure(worker)) is not None:
            self._log(f"a {head.path.decode().rpartition('/')[2]} of {worker.name} fails: {failure.outcome}")
            self._fleet.note_disturbance(worker, 0)
            responder.fail(stream_id, *(REJECTED if failure.outcome == "rejected" else TIMED_OUT))
            if failure.outcome == "applied":
                # Apply the request although the call has already failed. Its response is discarded.
                execute(responder)
        elif (late := self._next_late_write(worker, head.path, body)) is not None:
            self._log(f"a write of {worker.name} is held back")
            self._fleet.cut(worker, EXPIRY_SECONDS + late.lag + 0.1, resets=False)
            tap = _Tap(responder, partial(self._note_late_write, worker, body))
            self._late_writes.append(self._member.spawn(self._hold(worker, late.lag, partial(execute, tap))))
        elif self._faults(DelayResponses, worker):
            execute(_Responder(responder, partial(self._respond, worker, responder, stream_id)))
        else:
            execute(responder)

    def _respond(self, worker: Worker, responder: Responder, stream_id: int, message: bytes) -> None:
        if faults := self._faults(DelayResponses, worker):
            self._delay(faults[0], worker, partial(responder.respond, stream_id, message))
        else:
            responder.respond(stream_id, message)

    def _next_failure(self, worker: Worker) -> FailRequests | None:
        for fault in self._faults(FailRequests, worker):
            fault.seen += 1
            if fault.step.skip < fault.seen <= fault.step.skip + fault.step.count:
                return fault.step
        return None

    def _next_late_write(self, worker: Worker, path: bytes, body: bytes) -> LateWrite | None:
        """An owner's write is a txn, since it needs a guard."""
        faults = self._faults(LateWrite, worker)
        if not faults or worker in self._deposed or path != KV + b"Txn":
            return None
        if not _may_write(rpc_pb2.TxnRequest.FromString(body)):
            return None
        for fault in faults:
            fault.seen += 1
            if fault.seen == fault.step.skip + 1:
                self._deposed[worker] = asyncio.Event()
                return fault.step
        return None

    async def _hold(self, worker: Worker, lag: float, execute: Callable[[], None]) -> None:
        """Execute a write some time after its sender has lost its last leased key.

        The sender is still cut off then. A first attempt that arrives after the resent one is a known limit: it may
        take effect a second time.
        """
        with suppress(TimeoutError):
            await asyncio.wait_for(self._deposed[worker].wait(), EXPIRY_SECONDS)
        await asyncio.sleep(lag)
        del self._deposed[worker]
        self._log(f"the write of {worker.name} arrives")
        execute()

    def _note_lease(self, worker: Worker, response: bytes) -> None:
        self._lease_owners[rpc_pb2.LeaseGrantResponse.FromString(response).ID] = worker

    def _follow_leased_keys(self, events: list[Event]) -> None:
        losers = set()
        for event in events:
            losers.add(self._key_owners.pop(event.kv.key, None))
            if event.kv.lease in self._lease_owners:
                self._key_owners[event.kv.key] = self._lease_owners[event.kv.lease]
        for worker, deposed in self._deposed.items():
            if worker in losers and worker not in self._key_owners.values():
                deposed.set()

    def _note_late_write(self, worker: Worker, request: bytes, response: bytes) -> None:
        changes = list(_changes(rpc_pb2.TxnRequest.FromString(request), rpc_pb2.TxnResponse.FromString(response)))
        self._log(f"the write of {worker.name} changes {len(changes)} keys")
        self._on_late_write(worker, changes)

    # watches

    def _open_watches(self, method: StreamMethod, stream: ServerStream) -> StreamHandler:
        worker = self._worker_at(stream.conn.peer)
        if worker is None:
            return method.factory(stream)
        handler = method.factory(_WatchOutput(stream, partial(self._send_response, worker, stream)))
        return _WatchInput(handler, partial(self._receive_request, worker, stream, handler))

    def _receive_request(self, worker: Worker, stream: ServerStream, handler: StreamHandler, message: bytes) -> None:
        """Cancellations wait too, so that the requests of a stream stay in order."""
        if stream.closed:
            return
        if faults := self._faults(DelayWatches, worker):
            self._delay(faults[0], worker, partial(self._receive_request, worker, stream, handler, message))
        else:
            handler.on_message(message)

    def _send_response(self, worker: Worker, stream: ServerStream, message: bytes) -> None:
        for fault in self._faults(DelayEvents, worker):
            response = rpc_pb2.WatchResponse.FromString(message)
            if response.watch_id % 2 == fault.step.parity and not response.created:
                self._delay(fault, worker, partial(self._send_response, worker, stream, message))
                return
        stream.send(message)

    def _delay(self, fault: _ActiveFault, worker: Worker, resume: Callable[[], None]) -> None:
        if worker not in fault.victims:
            fault.victims.add(worker)
            self._log(f"{type(fault.step).__name__} hits {worker.name}")
            self._fleet.note_disturbance(worker, fault.ends_at - self._world.now)
        fault.held.append(resume)


def _may_write(txn: rpc_pb2.TxnRequest) -> bool:
    return any(not operation.HasField("request_range") for operation in (*txn.success, *txn.failure))


def _changes(request: rpc_pb2.TxnRequest, response: rpc_pb2.TxnResponse) -> Iterator[Change]:
    operations = request.success if response.succeeded else request.failure
    for operation, result in zip(operations, response.responses, strict=True):
        if operation.HasField("request_txn"):
            yield from _changes(operation.request_txn, result.response_txn)
        elif operation.HasField("request_put"):
            yield Change(operation.request_put.key.decode(), is_put=True)
        elif result.response_delete_range.deleted:
            yield Change(operation.request_delete_range.key.decode(), is_put=False)


class _Proxy:
    """Forwards what its subclass does not define."""

    def __init__(self, inner: Any, receive: Callable[[bytes], None]) -> None:
        self._inner = inner
        self._receive = receive

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class _Responder(_Proxy):
    """A responder whose responses go to a function. Errors do not."""

    def respond(self, stream_id: int, message: bytes) -> None:
        self._receive(message)

    def respond_in_parts(self, stream_id: int, parts: list[bytes]) -> None:
        self.respond(stream_id, b"".join(parts))


class _Tap(_Responder):
    """A responder that also sends each response to the client."""

    def respond(self, stream_id: int, message: bytes) -> None:
        super().respond(stream_id, message)
        self._inner.respond(stream_id, message)


class _WatchInput(_Proxy):
    """A stream's handler whose requests go to a function."""

    def on_message(self, message: bytes) -> None:
        self._receive(message)


class _WatchOutput(_Proxy):
    """A stream whose responses go to a function."""

    def send(self, message: bytes) -> None:
        self._receive(message)

    def send_alike(self, start: bytes, middles: Iterable[bytes], end: bytes) -> None:
        for middle in middles:
            self._receive(start + middle + end)

    def send_in_parts(self, *parts: bytes) -> None:
        self._receive(b"".join(parts))
