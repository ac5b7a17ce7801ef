"""Unary calls: one shape for all of them, from the message's bytes to ``respond`` or ``fail``.

Ways for a call to fail, all ending in exactly one answer:

- the metadata asks for what cannot be given (:func:`metadata_error`);
- the member is a learner, and the request is not one of the few that it serves;
- authentication is enabled, and the caller may not do this (``node.users``);
- the bytes are no message: INTERNAL, in grpc-go's words;
- the request is refused by its check, or the node answers an error: that error's code and text;
- anything else is a fault of ours: logged with its traceback, UNKNOWN to the client.

A call whose stream is gone meanwhile needs nothing here: the connection drops its answer. So is the answer of a call
whose deadline has passed: the client resets the stream then.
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
from kvserver.node.authorization import Caller, Users, asking
from kvserver.node.core.transport import Done, Result
from kvserver.node.request_times import RECENT_MAX, RequestTimes, SlowRequest
from kvserver.proto.health_pb2 import HealthCheckRequest
from kvserver.proto.rpc_pb2 import RangeRequest, StatusRequest
from kvserver.wire.server import RequestHead, Responder, UnaryHandler

log = logging.getLogger(__name__)

Request = TypeVar("Request")

Call = tuple[Responder, int, Any, int, float]
"""A call under way: connection, stream id, the request, its size, and when it began."""

Answer = Callable[[Call, Result], None]
"""Completes a call. Bound to one it is a facade's ``done``: by ``MethodType``, which costs less than ``partial``."""

HAS_LEADER = b"hasleader"
VERSION = b"client-api-version"

INTERNAL_ERROR_TEXT = "kvserver: internal error, see the server's log"
"""What a client is told of a fault of ours: nothing of its inside."""


class Leadership(Protocol):
    """What the checks before any call need of the node."""

    is_learner: bool
    """Whether this member does not vote yet, and so serves next to nothing."""
    is_restricted: bool
    """Whether not every call is served: this member is a learner, or authentication is enabled."""
    users: Users
    """Who may do what."""
    times: RequestTimes
    """How long requests take."""

    @property
    def is_leaderless(self) -> bool:
        """Whether there has been no leader for an election timeout; until then calls wait for the next one."""

    def on_leaderless(self, callback: Callable[[], None]) -> None:
        """Call back, again and again, while there has been no leader for three election timeouts."""


def metadata_error(node: Leadership, metadata: Mapping[bytes, bytes]) -> KvError | None:
    """Check what a call's metadata asks for: a leader (``hasleader``), a client API version that is text."""
    if VERSION in metadata:
        try:
            metadata[VERSION].decode()
        except UnicodeDecodeError:
            return errors.InvalidClientApiVersionError()
    if HAS_LEADER in metadata and metadata[HAS_LEADER] == b"true" and node.is_leaderless:
        return errors.NoLeaderError()
    return None


def is_for_learners(request: object) -> bool:
    """Return whether a learner serves this: reads that may be stale, and how it is. All else is for voting members."""
    return isinstance(request, StatusRequest | HealthCheckRequest) or (
        isinstance(request, RangeRequest) and request.serializable
    )


def learner_error(metadata: Mapping[bytes, bytes]) -> KvError:
    """Return the refusal of a learner, in the form on which the caller goes on with another member.

    etcd's client compares code and text with what its own release knows: FAILED_PRECONDITION since 3.6. Other clients,
    which send no version, and older ones go on after UNAVAILABLE.
    """
    major, _, rest = metadata.get(VERSION, b"").partition(b".")
    minor = rest.partition(b".")[0]
    if major.isdigit() and minor.isdigit() and (int(major), int(minor)) >= (3, 6):
        return KvError(errors.NotSupportedForLearnerError.message, Code.FAILED_PRECONDITION)
    return errors.NotSupportedForLearnerError()


def decode_error(error: DecodeError, *, streaming: bool = False) -> KvError:
    """Return the error for a client whose bytes are no message, in grpc-go's words."""
    what = "failed to unmarshal the received message" if streaming else "error unmarshalling request:"
    return KvError(f"grpc: {what} {error}", Code.INTERNAL)


def internal_error(method: str) -> KvError:
    """Log the exception being handled; return what the client is told of it."""
    log.exception("%s failed", method)
    return KvError(INTERNAL_ERROR_TEXT, Code.UNKNOWN)


def answering(times: RequestTimes, name: str) -> Answer:
    """Return the function that completes the calls of a method, and counts how long each took."""
    answer = _answering(times, name)
    if name != "Txn":
        return answer
    answer_read = _answering(times, "ReadonlyTxn")

    def answer_txn(call: Call, result: Result) -> None:
        (answer_read if call[2].is_read_only else answer)(call, result)

    return answer_txn


def _answering(times: RequestTimes, name: str) -> Answer:
    durations, now = times.of(name), times.now
    recent = durations.recent

    def answer(call: Call, result: Result) -> None:
        """Hot: one call an answer."""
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

    return answer


def refuse(conn: Responder, stream_id: int, method: str, error: Exception) -> None:
    """Fail a call for an exception that its handler caught."""
    if isinstance(error, DecodeError):
        error = decode_error(error)
    elif not isinstance(error, KvError):
        error = internal_error(method)
    conn.fail(stream_id, error.code, error.message)


def certificate_name(conn: object) -> str:
    """Return the common name of a client's verified certificate; only connections that speak gRPC over TLS have it."""
    return getattr(conn, "peer_name", "")


def _restricted_call(
    node: Leadership,
    name: str,
    conn: Responder,
    stream_id: int,
    head: RequestHead,
    request: Request,
    check: Callable[[Request], object],
    start: Callable[[Done], None],
    done: Done,
) -> None:
    """Make a call that not everybody may make, or not here."""
    if node.is_learner and not is_for_learners(request):
        raise learner_error(head.metadata)
    check(request)
    admitted = node.users.admitted(head, request, done) if node.users.enabled else None
    if admitted is None:
        _judged_call(node.users, name, conn, stream_id, head, request, start, done)
        return
    context = asking.set(admitted[0])
    try:
        start(admitted[1])
    finally:
        asking.reset(context)


def _judged_call(
    users: Users,
    name: str,
    conn: Responder,
    stream_id: int,
    head: RequestHead,
    request: object,
    start: Callable[[Done], None],
    done: Done,
) -> None:
    """Make a call when it is known that its caller may."""
    if not users.enabled:
        start(done)
        return

    def proceed(caller: Caller | None) -> None:
        try:
            start(users.judged(head, caller, request, done))
        except Exception as error:
            refuse(conn, stream_id, name, error)

    users.admit(head, certificate_name(conn), request, proceed, done)


def write_call(
    node: Leadership,
    name: str,
    parse: Callable[[bytes], Request],
    check: Callable[[Request], object],
    method: Callable[[bytes, Request, Done], None],
) -> UnaryHandler:
    """Make the handler of a call that may end in the log: the facade gets the bytes beside the message.

    Hot: one call a client write (benchmark ``put``).

    Args:
        node: the facade.
        name: the method's name, for the log.
        parse: decodes the request.
        check: raises a :class:`KvError` for a request that no state could make valid.
        method: the facade's method.
    """
    answer, now = answering(node.times, name), node.times.now

    def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
        try:
            metadata = head.metadata
            if HAS_LEADER in metadata or (VERSION in metadata and not metadata[VERSION].isascii()):
                error = metadata_error(node, metadata)
                if error is not None:
                    raise error
            request = parse(message)
            done = MethodType(answer, (conn, stream_id, request, len(message), now()))
            if node.is_restricted:
                start = partial(method, message, request)
                _restricted_call(node, name, conn, stream_id, head, request, check, start, done)
                return
            check(request)
            method(message, request, done)
        except Exception as error:
            refuse(conn, stream_id, name, error)

    return handle


def read_call(
    node: Leadership,
    name: str,
    parse: Callable[[bytes], Request],
    check: Callable[[Request], object],
    method: Callable[[Request, Done], None],
) -> UnaryHandler:
    """Make the handler of a call that is answered from the state. Hot: one call a client read (benchmark ``range``)."""
    answer, now = answering(node.times, name), node.times.now

    def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
        try:
            metadata = head.metadata
            if HAS_LEADER in metadata or (VERSION in metadata and not metadata[VERSION].isascii()):
                error = metadata_error(node, metadata)
                if error is not None:
                    raise error
            request = parse(message)
            done = MethodType(answer, (conn, stream_id, request, len(message), now()))
            if node.is_restricted:
                _restricted_call(node, name, conn, stream_id, head, request, check, partial(method, request), done)
                return
            check(request)
            method(request, done)
        except Exception as error:
            refuse(conn, stream_id, name, error)

    return handle


def unchecked(request: object) -> None:
    """The check of a request that cannot be wrong."""
