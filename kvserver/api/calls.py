"""The common handler for unary calls, from the request bytes to ``respond`` or ``fail``.

Every call gets exactly one response. A call fails when:

- its metadata is invalid or requires a leader and there is none (:func:`metadata_error`);
- the member is a learner, and learners do not serve the request;
- authentication is enabled and the caller lacks permission (``node.users``);
- the request cannot be decoded: INTERNAL, with grpc-go's message;
- validation fails or the node returns an error: that error's code and message;
- any other exception is raised: it is logged with its traceback, and the client gets UNKNOWN.

Closed streams need no handling here, because the connection discards their responses. The same applies to a call past
its deadline, whose stream the client resets.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial
from types import MethodType
from typing import Any, Protocol, TypeVar

from google.protobuf.message import DecodeError

from kvserver import errors
from kvserver.errors import Code, KvError
from kvserver.node.authorization import Authorizer, Caller, current_caller
from kvserver.node.core.transport import Done, Result
from kvserver.node.request_latency import RECENT_MAX, RequestTimes, SlowRequest
from kvserver.proto.health_pb2 import HealthCheckRequest, HealthListRequest
from kvserver.proto.rpc_pb2 import RangeRequest, StatusRequest
from kvserver.wire.server import RequestHead, Responder, UnaryHandler

log = logging.getLogger(__name__)

Request = TypeVar("Request")

Call = tuple[Responder, int, Any, int, float]
"""An in-flight call: connection, stream id, request, request size and start time."""

Completion = Callable[[Call, Result], None]
"""Completes a call. Bound to a call with ``MethodType`` (cheaper than ``partial``), it is the facade's ``done``."""

HAS_LEADER = b"hasleader"
VERSION = b"client-api-version"


class NodeStatus(Protocol):
    """The part of the node that the pre-call checks need."""

    is_learner: bool
    """Whether this member is a learner, which serves only a few RPCs."""
    is_restricted: bool
    """Whether calls need extra checks: this member is a learner, or authentication is enabled."""
    users: Authorizer
    """The authorizer."""
    times: RequestTimes
    """Request latency metrics."""

    @property
    def is_leaderless(self) -> bool:
        """Whether there has been no leader for an election timeout, or this member is stale or isolated."""

    @property
    def reaches_leader(self) -> bool:
        """Whether this member can forward a request to the leader, which it may do even while it is stale."""

    def on_leaderless(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs repeatedly while this member is stale, or has long been without a leader."""

    def on_isolated(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs repeatedly while this voter has no leader and hears no other member."""


def metadata_error(node: NodeStatus, metadata: Mapping[bytes, bytes], *, is_forwarded: bool = False) -> KvError | None:
    """Check a call's metadata: ``hasleader`` requires a leader, and the client API version must be UTF-8.

    If the call ``is_forwarded`` to the leader, this member need not be current.
    """
    if VERSION in metadata:
        try:
            metadata[VERSION].decode()
        except UnicodeDecodeError:
            return errors.InvalidClientApiVersionError()
    if HAS_LEADER in metadata and metadata[HAS_LEADER] == b"true" and node.is_leaderless:
        return None if is_forwarded and node.reaches_leader else errors.NoLeaderError()
    return None


def is_for_learners(request: object) -> bool:
    """Return whether a learner serves the request: only serializable reads, status and health checks."""
    return isinstance(request, StatusRequest | HealthCheckRequest | HealthListRequest) or (
        isinstance(request, RangeRequest) and request.serializable
    )


def learner_error(metadata: Mapping[bytes, bytes]) -> KvError:
    """Return a learner's rejection, in the form that makes this client fail over to another member.

    etcd's client matches both code and message, and expects FAILED_PRECONDITION since 3.6. Older clients, and clients
    that send no version, fail over on UNAVAILABLE.
    """
    major, _, rest = metadata.get(VERSION, b"").partition(b".")
    minor = rest.partition(b".")[0]
    if major.isdigit() and minor.isdigit() and (int(major), int(minor)) >= (3, 6):
        return KvError(errors.NotSupportedForLearnerError.message, Code.FAILED_PRECONDITION)
    return errors.NotSupportedForLearnerError()


def decode_error(error: DecodeError, *, streaming: bool = False) -> KvError:
    """Return the error for a request that cannot be decoded, with grpc-go's message."""
    what = "failed to unmarshal the received message" if streaming else "error unmarshalling request:"
    return KvError(f"grpc: {what} {error}", Code.INTERNAL)


def internal_error(method: str) -> KvError:
    """Log the current exception and return the error to send to the client."""
    log.exception("%s failed", method)
    return errors.InternalError()


def completion_for(times: RequestTimes, name: str) -> Completion:
    """Return the function that completes a method's calls and records their latency."""
    complete = _timed_completion(times, name)
    if name != "Txn":
        return complete
    complete_read = _timed_completion(times, "ReadonlyTxn")

    def complete_txn(call: Call, result: Result) -> None:
        (complete_read if call[2].is_read_only else complete)(call, result)

    return complete_txn


def _timed_completion(times: RequestTimes, name: str) -> Completion:
    durations = times.of(name)
    now = times.now
    recent = durations.recent

    def complete(call: Call, result: Result) -> None:
        """Hot: called once per response."""
        conn, stream_id, request, size, started = call
        seconds = now() - started
        if isinstance(result, bytes):
            conn.respond(stream_id, result)
            recent.append(seconds)
            if len(recent) >= RECENT_MAX:
                durations.succeeded.take(recent)
        elif isinstance(result, list):
            conn.respond_in_parts(stream_id, result)
            durations.succeeded.observe(seconds)
        else:
            conn.fail(stream_id, result.code, result.message)
            durations.failed.observe(seconds)
        if seconds > times.slow_seconds:
            times.on_slow(SlowRequest(name, request, size, conn.peer, result, started, seconds))

    return complete


def reject(conn: Responder, stream_id: int, method: str, error: Exception) -> None:
    """Fail a call with the error for an exception that its handler caught."""
    if isinstance(error, KvError):
        rejection = error
    elif isinstance(error, DecodeError):
        rejection = decode_error(error)
    else:
        rejection = internal_error(method)
    # If a future holds the exception, its traceback forms a reference cycle that keeps the request in memory.
    error.__traceback__ = None
    conn.fail(stream_id, rejection.code, rejection.message)


def certificate_name(conn: object) -> str:
    """Return the common name of the verified client certificate. Only gRPC connections over TLS have one."""
    return getattr(conn, "peer_name", "")


def _restricted_call(
    node: NodeStatus,
    name: str,
    conn: Responder,
    stream_id: int,
    head: RequestHead,
    request: Request,
    check: Callable[[Request], object],
    start: Callable[[Done], None],
    done: Done,
) -> None:
    """Start a call on a learner, or with authentication enabled."""
    if node.is_learner and not is_for_learners(request):
        raise learner_error(head.metadata)
    check(request)
    admitted = node.users.admitted(head, certificate_name(conn), request, done) if node.users.enabled else None
    if admitted is None:
        _authorized_call(node.users, name, conn, stream_id, head, request, start, done)
        return
    context = current_caller.set(admitted[0])
    try:
        start(admitted[1])
    finally:
        current_caller.reset(context)


def _authorized_call(
    users: Authorizer,
    name: str,
    conn: Responder,
    stream_id: int,
    head: RequestHead,
    request: object,
    start: Callable[[Done], None],
    done: Done,
) -> None:
    """Start a call once the caller is authorized."""
    if not users.enabled:
        start(done)
        return

    def proceed(caller: Caller | None) -> None:
        try:
            start(users.with_recheck(head, caller, request, done))
        except Exception as error:
            reject(conn, stream_id, name, error)

    users.admit(head, certificate_name(conn), request, proceed, done)


def write_call(
    node: NodeStatus,
    name: str,
    parse: Callable[[bytes], Request],
    check: Callable[[Request], object],
    method: Callable[[bytes, Request, Done], None],
) -> UnaryHandler:
    """Build the handler of a call that may be proposed. The facade gets both the raw and the parsed request.

    Hot: called once per client write (benchmark ``put``).

    Args:
        node: the facade.
        name: the method name, for logging.
        parse: decodes the request.
        check: raises :class:`KvError` if the request is invalid regardless of the state.
        method: the facade method to call.
    """
    complete = completion_for(node.times, name)
    now = node.times.now

    def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
        try:
            metadata = head.metadata
            lacks_leader = HAS_LEADER in metadata and node.is_leaderless
            has_unusual_version = VERSION in metadata and not metadata[VERSION].isascii()
            if lacks_leader or has_unusual_version:
                error = metadata_error(node, metadata)
                if error is not None:
                    raise error
            request = parse(message)
            done = MethodType(complete, (conn, stream_id, request, len(message), now()))
            if node.is_restricted:
                start = partial(method, message, request)
                _restricted_call(node, name, conn, stream_id, head, request, check, start, done)
                return
            check(request)
            method(message, request, done)
        except Exception as error:
            reject(conn, stream_id, name, error)

    return handle


def read_call(
    node: NodeStatus,
    name: str,
    parse: Callable[[bytes], Request],
    check: Callable[[Request], object],
    method: Callable[[Request, Done], None],
) -> UnaryHandler:
    """Build the handler of a call served from the state. Hot: called once per client read (benchmark ``range``)."""
    complete = completion_for(node.times, name)
    now = node.times.now

    def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
        try:
            metadata = head.metadata
            lacks_leader = HAS_LEADER in metadata and node.is_leaderless
            has_unusual_version = VERSION in metadata and not metadata[VERSION].isascii()
            if lacks_leader or has_unusual_version:
                error = metadata_error(node, metadata)
                if error is not None:
                    raise error
            request = parse(message)
            done = MethodType(complete, (conn, stream_id, request, len(message), now()))
            if node.is_restricted:
                _restricted_call(node, name, conn, stream_id, head, request, check, partial(method, request), done)
                return
            check(request)
            method(request, done)
        except Exception as error:
            reject(conn, stream_id, name, error)

    return handle


def unchecked(request: object) -> None:
    """The no-op validator, for requests that are always valid."""
