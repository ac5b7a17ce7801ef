"""Unary calls end in exactly one answer, whatever happens."""

from __future__ import annotations

import logging

import grpc.aio
import pytest
from google.protobuf.message import Message

from kvserver import errors
from kvserver.api import auth, kv, maintenance
from kvserver.errors import Code
from kvserver.limits import TXN_BYTES_AT_ONCE
from kvserver.proto import rpc_pb2 as pb
from kvserver.wire.server import UnaryMethod
from tests.kvserver.api.fakes import FakeConnection, FakeHead, FakeNode, as_conn, as_head, as_node


def call(
    node: FakeNode, path: bytes, message: bytes, metadata: dict[bytes, bytes] | None = None
) -> tuple[bytes | None, tuple[int, str] | None]:
    """Call a unary method; answers (answer, failure)."""
    methods = {**kv.methods(as_node(node)), **maintenance.methods(as_node(node)), **auth.methods(as_node(node))}
    method = methods[b"/etcdserverpb." + path]
    assert isinstance(method, UnaryMethod)
    conn = FakeConnection()
    method.handler(as_conn(conn), 5, as_head(FakeHead(metadata or {})), message)
    return conn.answers.get(5), conn.failures.get(5)


GET = pb.RangeRequest(key=b"a").SerializeToString()
PUT = pb.PutRequest(key=b"a").SerializeToString()


def test_unary_grpc_handler_sends_the_servers_response_bytes_unchanged() -> None:
    assert call(FakeNode(), b"KV/Range", GET) == (b"answer", None)
    assert call(FakeNode(), b"KV/Put", PUT) == (b"answer", None)


def test_unary_call_returns_the_code_and_message_of_a_server_error() -> None:
    node = FakeNode()
    node.result = errors.NoSpaceError()
    assert call(node, b"KV/Put", PUT) == (None, (8, "etcdserver: mvcc: database space exceeded"))


@pytest.mark.parametrize("message", [b"\x0a\x05ab", b"\x0a", b"\x02\x00", b"\xff\xff\xff"])
def test_malformed_grpc_request_fails_with_an_internal_unmarshalling_error(message: bytes) -> None:
    answer, failure = call(FakeNode(), b"KV/Put", message)
    assert answer is None
    assert failure is not None
    assert failure[0] == Code.INTERNAL
    assert failure[1].startswith("grpc: error unmarshalling request: ")


def test_internal_error_is_logged_and_hidden_from_the_client(caplog: pytest.LogCaptureFixture) -> None:
    node = FakeNode()
    node.result = ZeroDivisionError("inner detail")
    with caplog.at_level(logging.ERROR):
        answer, failure = call(node, b"KV/Put", PUT)
    assert answer is None
    assert failure == (Code.UNKNOWN, "kvserver: internal error, see the server's log")
    assert "ZeroDivisionError: inner detail" in caplog.text


@pytest.mark.parametrize(
    ("path", "request_", "error"),
    [
        (b"KV/Range", pb.RangeRequest(), errors.EmptyKeyError),
        (b"KV/Range", pb.RangeRequest(key=b"a", sort_order=7), errors.InvalidSortOptionError),
        (b"KV/Range", pb.RangeRequest(key=b"a", sort_target=9), errors.InvalidSortOptionError),
        (b"KV/Range", pb.RangeRequest(key=b"a", sort_order=-1), errors.InvalidSortOptionError),
        (b"KV/Put", pb.PutRequest(value=b"x"), errors.EmptyKeyError),
        (b"KV/Put", pb.PutRequest(key=b"a", value=b"x", ignore_value=True), errors.ValueProvidedError),
        (b"KV/Put", pb.PutRequest(key=b"a", lease=1, ignore_lease=True), errors.LeaseProvidedError),
        (b"KV/DeleteRange", pb.DeleteRangeRequest(), errors.EmptyKeyError),
        (b"KV/Txn", pb.TxnRequest(success=[pb.RequestOp()]), errors.KeyNotFoundError),
    ],
)
def test_invalid_kv_request_fails_with_the_matching_grpc_error(
    path: bytes, request_: Message, error: type[errors.KvError]
) -> None:
    assert call(FakeNode(), path, request_.SerializeToString()) == (None, (error.code, error.message))


def test_txn_with_more_operations_than_the_configured_limit_is_rejected() -> None:
    node = FakeNode()
    node.txn_operations_max = 2
    operation = pb.RequestOp(request_range=pb.RangeRequest(key=b"a"))
    assert call(node, b"KV/Txn", pb.TxnRequest(success=[operation] * 2).SerializeToString())[0] == b"answer"
    too_many = call(node, b"KV/Txn", pb.TxnRequest(success=[operation] * 3).SerializeToString())
    assert too_many == (None, (3, "etcdserver: too many operations in txn request"))


@pytest.mark.parametrize("path", [b"KV/Range", b"KV/Put"])
def test_require_leader_call_is_rejected_without_a_leader(path: bytes) -> None:
    node = FakeNode()
    node.is_leaderless = True
    message = PUT if path == b"KV/Put" else GET
    assert call(node, path, message, {b"hasleader": b"true"}) == (None, (14, "etcdserver: no leader"))
    assert call(node, path, message, {b"hasleader": b"false"})[0] == b"answer"
    node.is_leaderless = False
    assert call(node, path, message, {b"hasleader": b"true"})[0] == b"answer"


@pytest.mark.parametrize("path", [b"KV/Range", b"KV/Put"])
def test_non_utf8_client_api_version_is_rejected(path: bytes) -> None:
    message = PUT if path == b"KV/Put" else GET
    refused = (None, (3, "etcdserver: invalid client api version"))
    assert call(FakeNode(), path, message, {b"client-api-version": b"\xff\xfe"}) == refused
    assert call(FakeNode(), path, message, {b"client-api-version": "3.5-β".encode()})[0] == b"answer"
    assert call(FakeNode(), path, message, {b"client-api-version": b"3.5.1"})[0] == b"answer"


def test_learner_serves_only_status_and_serializable_reads() -> None:
    node = FakeNode()
    node.is_learner = node.is_restricted = True
    refused = None, (Code.UNAVAILABLE, "etcdserver: rpc not supported for learner")
    for path, message in (
        (b"KV/Range", GET),
        (b"KV/Put", PUT),
        (b"Maintenance/Alarm", b""),
    ):
        assert call(node, path, message) == refused
    for version, code in (
        (b"3.7", Code.FAILED_PRECONDITION),
        (b"3.6.4", Code.FAILED_PRECONDITION),
        (b"4.0", Code.FAILED_PRECONDITION),
        (b"3.5.1", Code.UNAVAILABLE),
        (b"next", Code.UNAVAILABLE),
    ):
        assert call(node, b"KV/Put", PUT, {b"client-api-version": version}) == (None, (code, refused[1][1]))
    assert call(node, b"KV/Range", pb.RangeRequest(key=b"a", serializable=True).SerializeToString())[0] == b"answer"
    assert call(node, b"Maintenance/Status", b"")[0] == b"answer"


@pytest.mark.asyncio
async def test_large_txn_gets_the_same_validation_errors_as_a_small_one(channel: grpc.aio.Channel) -> None:
    txn = channel.unary_unary("/etcdserverpb.KV/Txn")

    async def failure(message: bytes) -> tuple[object, str | None]:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await txn(message)
        return caught.value.code(), caught.value.details()

    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"%d" % number, value=bytes(1000))) for number in range(100)]
    message = pb.TxnRequest(success=puts).SerializeToString()
    assert len(message) > TXN_BYTES_AT_ONCE
    answer = pb.TxnResponse.FromString(await txn(message))
    assert len(answer.responses) == 100
    assert answer.header.revision == 2
    duplicate = pb.TxnRequest(success=[*puts, puts[0]]).SerializeToString()
    assert await failure(duplicate) == (
        grpc.StatusCode.INVALID_ARGUMENT,
        "etcdserver: duplicate key given in txn request",
    )
    code, text = await failure(message[:-1])
    assert code == grpc.StatusCode.INTERNAL
    assert text is not None
    assert text.startswith("grpc: error unmarshalling request: ")
