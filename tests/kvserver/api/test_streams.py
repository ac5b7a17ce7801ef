"""Streams: keepalives in order, tasks that end with their caller."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import pytest

from kvserver import errors
from kvserver.api.health import HealthWatch, list_statuses
from kvserver.api.lease import KeepAliveCall
from kvserver.api.streams import TaskCall, checked
from kvserver.api.watch import methods as watch_methods
from kvserver.errors import Code
from kvserver.proto.health_pb2 import HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse
from kvserver.proto.rpc_pb2 import LeaseKeepAliveRequest
from tests.kvserver.api.fakes import FakeHead, FakeNode, FakeStream, as_node, as_stream
from tests.support.waiting import SECONDS_MAX, run_ready_tasks

KEEPALIVE = LeaseKeepAliveRequest(ID=5).SerializeToString()


def test_each_keepalive_gets_one_response() -> None:
    stream = FakeStream()
    call = KeepAliveCall(as_node(FakeNode()), as_stream(stream))
    call.on_message(KEEPALIVE)
    call.on_message(KEEPALIVE)
    assert stream.sent == [b"answer", b"answer"]
    call.on_half_close()
    assert stream.ending == (0, "")


@pytest.mark.parametrize(
    ("rest", "answer"),
    [
        (b"", b"renewed 5"),
        # This repeats the lease id field. In protobuf, the last occurrence of a field wins.
        (b"\x08\x07", b"renewed 7"),
        (b"\x7a\x10of later clients", b"the general way"),
    ],
)
def test_single_member_cluster_answers_lease_keepalives_immediately(rest: bytes, answer: bytes) -> None:
    node, stream = FakeNode(), FakeStream()
    node.leads_alone = True
    node.result = b"the general way"
    call = KeepAliveCall(as_node(node), as_stream(stream))
    call.on_message(KEEPALIVE + rest)
    call.on_message(KEEPALIVE + rest)
    assert stream.sent == [answer, answer]
    call.on_half_close()
    assert stream.ending == (0, "")


def test_half_closed_keepalive_stream_waits_for_pending_responses() -> None:
    node, stream = FakeNode(), FakeStream()
    node.hold = True
    call = KeepAliveCall(as_node(node), as_stream(stream))
    call.on_message(KEEPALIVE)
    call.on_message(KEEPALIVE)
    call.on_half_close()
    assert stream.ending is None
    for done in node.waiting:
        done(b"late")
    assert stream.sent == [b"late", b"late"]
    assert stream.ending == (0, "")


def test_lease_keepalive_stream_ends_with_the_grpc_status_of_a_server_error() -> None:
    node, stream = FakeNode(), FakeStream()
    node.result = errors.NoLeaderError()
    call = KeepAliveCall(as_node(node), as_stream(stream))
    call.on_message(KEEPALIVE)
    assert stream.ending == (14, "etcdserver: no leader")


def test_only_streams_that_require_a_leader_are_closed_after_a_long_leader_loss() -> None:
    node = FakeNode()
    keepalive = checked(as_node(node), lambda stream: KeepAliveCall(as_node(node), stream))
    watch = watch_methods(as_node(node))[b"/etcdserverpb.Watch/Watch"].factory
    heads = [FakeHead({b"hasleader": b"true"}), FakeHead({b"hasleader": b"false"}), FakeHead()]
    streams = [FakeStream(head) for head in heads * 2]
    for stream in streams[:3]:
        stream.start(keepalive)
    for stream in streams[3:]:
        stream.start(watch)
    for callback in node.leaderless:
        callback()
    assert [stream.ending for stream in streams] == [(14, "etcdserver: no leader"), None, None] * 2
    assert len(node.watchable.streams) == 2


def test_malformed_keepalives_end_the_stream() -> None:
    stream = FakeStream()
    KeepAliveCall(as_node(FakeNode()), as_stream(stream)).on_message(b"\x08")
    assert stream.ending is not None
    assert stream.ending[0] == Code.INTERNAL


def test_internal_error_ends_a_keepalive_stream(caplog: pytest.LogCaptureFixture) -> None:
    node, stream = FakeNode(), FakeStream()
    node.result = RuntimeError("inner")
    with caplog.at_level(logging.ERROR):
        KeepAliveCall(as_node(node), as_stream(stream)).on_message(KEEPALIVE)
    assert stream.ending == (2, "kvserver: internal error, see the server's log")
    assert "inner" in caplog.text


def test_require_leader_streams_are_rejected_without_a_leader() -> None:
    node = FakeNode()
    node.is_leaderless = True
    stream = FakeStream(FakeHead({b"hasleader": b"true"}))
    checked(node, lambda stream: KeepAliveCall(as_node(node), stream))(as_stream(stream))
    assert stream.ending == (14, "etcdserver: no leader")


def test_health_watch_reports_the_serving_status() -> None:
    for service, status in (("", HealthCheckResponse.SERVING), ("x", HealthCheckResponse.SERVICE_UNKNOWN)):
        stream = FakeStream()
        HealthWatch(as_stream(stream)).on_message(HealthCheckRequest(service=service).SerializeToString())
        assert HealthCheckResponse.FromString(stream.sent[0]).status == status
        assert stream.ending is None


def test_health_list_has_the_status_of_the_whole_server() -> None:
    responses = []
    list_statuses(HealthListRequest(), responses.append)
    [listed] = map(HealthListResponse.FromString, responses)
    assert dict(listed.statuses) == {"": HealthCheckResponse(status=HealthCheckResponse.SERVING)}


def begin(stream: FakeStream, method: Callable[[bytes, TaskCall], Awaitable[bytes | None]]) -> TaskCall:
    return TaskCall(as_stream(stream), name="test", method=method)  # type: ignore[arg-type]


async def until(condition: Callable[[], bool]) -> None:
    """Let the loop run until something holds."""
    for _ in range(1000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError("never came true")


@pytest.mark.asyncio
async def test_async_grpc_handler_result_is_sent_as_one_response_with_status_ok() -> None:
    async def method(message: bytes, call: TaskCall) -> bytes:
        return message + b"!"

    stream = FakeStream()
    call = begin(stream, method)
    call.on_message(b"hello")
    call.on_half_close()
    await until(lambda: stream.closed)
    assert (stream.sent, stream.ending) == ([b"hello!"], (0, ""))


@pytest.mark.asyncio
async def test_request_is_authorized_again_only_while_its_handler_runs() -> None:
    async def method(message: bytes, call: TaskCall) -> bytes:
        return b""

    checked = []
    call = begin(FakeStream(), method)
    call.reauthorize(checked.append)
    call.authorized_request = "request"
    call.on_message(b"")
    call.reauthorize(checked.append)
    await run_ready_tasks()
    call.reauthorize(checked.append)
    assert checked == ["request"]


@pytest.mark.asyncio
async def test_async_grpc_handler_is_cancelled_when_its_stream_closes() -> None:
    cleaned = asyncio.Event()

    async def method(message: bytes, call: TaskCall) -> bytes:
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.set()
        return b""

    stream = FakeStream()
    call = begin(stream, method)
    call.on_message(b"")
    await asyncio.sleep(0)
    stream.closed = True
    call.on_closed()
    await asyncio.wait_for(cleaned.wait(), SECONDS_MAX)
    assert stream.sent == []


@pytest.mark.asyncio
async def test_async_grpc_handler_past_its_deadline_fails_with_deadline_exceeded() -> None:
    async def method(message: bytes, call: TaskCall) -> bytes:
        await asyncio.Event().wait()
        return b""

    stream = FakeStream(FakeHead(timeout_seconds=0.01))
    finished = asyncio.Event()
    stream.on_finish = finished.set
    begin(stream, method).on_message(b"")
    await asyncio.wait_for(finished.wait(), SECONDS_MAX)
    assert stream.ending == (4, "context deadline exceeded")


@pytest.mark.asyncio
async def test_async_grpc_handler_fails_a_call_with_zero_or_two_request_messages() -> None:
    async def method(message: bytes, call: TaskCall) -> bytes:
        await asyncio.Event().wait()
        return b""

    stream = FakeStream()
    call = begin(stream, method)
    call.on_message(b"")
    call.on_message(b"")
    assert stream.ending is not None
    assert stream.ending[0] == Code.INTERNAL
    missing = FakeStream()
    begin(missing, method).on_half_close()
    assert missing.ending is not None
    assert missing.ending[0] == Code.INTERNAL


@pytest.mark.asyncio
async def test_streaming_grpc_handler_pauses_sending_until_a_slow_client_drains_the_buffer() -> None:
    sent = 0

    async def method(message: bytes, call: TaskCall) -> None:
        nonlocal sent
        for _ in range(3):
            await call.send(b"x")
            sent += 1

    stream = FakeStream()
    stream.buffered_bytes = stream.conn.limits.high_water_bytes + 1
    call = begin(stream, method)
    call.on_message(b"")
    for _ in range(10):
        await asyncio.sleep(0)
    assert (sent, len(stream.sent)) == (0, 1)
    stream.buffered_bytes = 0
    call.on_drained()
    await until(lambda: stream.closed)
    assert (sent, stream.ending) == (3, (0, ""))


@pytest.mark.asyncio
async def test_async_grpc_handler_exception_is_logged_and_hidden_from_the_client(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def method(message: bytes, call: TaskCall) -> bytes:
        raise ZeroDivisionError("inner detail")

    stream = FakeStream()
    with caplog.at_level(logging.ERROR):
        begin(stream, method).on_message(b"")
        await until(lambda: stream.closed)
    assert stream.ending == (2, "kvserver: internal error, see the server's log")
    assert "inner detail" in caplog.text
