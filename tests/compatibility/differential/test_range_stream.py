"""KV.RangeStream of etcd 3.7 and ours: the same merged answers, codes and texts.

Left out is a sort target without an order: etcd 3.7.4 sorts each chunk by it, and so skips and repeats keys.
"""

from __future__ import annotations

from collections.abc import Iterator

import grpc
import pytest

from kvserver.proto.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeStreamResponse,
)
from tests.support.etcd import OLD, GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def fill(channel: grpc.Channel) -> None:
    def call(method: str, request: object, response: type) -> None:
        channel.unary_unary(
            f"/etcdserverpb.KV/{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=response.FromString,
        )(request, timeout=10)

    for number in range(300):
        call("Put", PutRequest(key=b"key/%03d" % number, value=b"v" * (number * 40)), PutResponse)
    call("DeleteRange", DeleteRangeRequest(key=b"key/100", range_end=b"key/150"), DeleteRangeResponse)
    call("Put", PutRequest(key=b"key/120", value=b"again"), PutResponse)
    call("Compact", CompactionRequest(revision=200), CompactionResponse)


@pytest.fixture(scope="module")
def channels() -> Iterator[list[grpc.Channel]]:
    if newest() == OLD:
        pytest.skip("there is no etcd with RangeStream without Go")
    servers: list[ServerProcess] = [GenuineEtcd(release=newest()), NodeProcess()]
    with servers[0], servers[1]:
        both = [grpc.insecure_channel(server.client_url.removeprefix("http://")) for server in servers]
        for channel in both:
            fill(channel)
        yield both
        for channel in both:
            channel.close()


def answer(channel: grpc.Channel, request: RangeRequest) -> object:
    """Return what is the same for every member: the merged answer without ids, or code and text."""
    stream = channel.unary_stream(
        "/etcdserverpb.KV/RangeStream",
        request_serializer=RangeRequest.SerializeToString,
        response_deserializer=RangeStreamResponse.FromString,
    )
    merged = RangeStreamResponse()
    first = None
    try:
        for part in stream(request, timeout=10):
            first = len(part.range_response.kvs) if first is None else first
            merged.MergeFrom(part)
    except grpc.RpcError as error:
        return error.code(), error.details()
    header = merged.range_response.header
    assert header.cluster_id
    assert header.member_id
    assert header.raft_term
    for field in ("cluster_id", "member_id", "raft_term"):
        header.ClearField(field)
    return first, merged


@pytest.mark.parametrize(
    "request_",
    [
        RangeRequest(key=b"key/", range_end=b"key0"),
        RangeRequest(key=b"key/", range_end=b"key0", limit=5),
        RangeRequest(key=b"key/", range_end=b"key0", limit=251),
        RangeRequest(key=b"key/", range_end=b"key0", limit=250),
        RangeRequest(key=b"key/", range_end=b"key0", limit=0),
        RangeRequest(key=b"\0", range_end=b"\0", keys_only=True),
        RangeRequest(key=b"key/", range_end=b"key0", revision=210),
        RangeRequest(key=b"key/", range_end=b"key0", revision=210, limit=7),
        RangeRequest(key=b"key/", range_end=b"key0", count_only=True),
        RangeRequest(key=b"key/", range_end=b"key0", count_only=True, limit=3),
        RangeRequest(key=b"key/", range_end=b"key0", count_only=True, revision=250),
        RangeRequest(key=b"key/007"),
        RangeRequest(key=b"nothing"),
        RangeRequest(key=b"nothing", range_end=b"nothinh"),
        RangeRequest(key=b"z", range_end=b"a"),
        RangeRequest(key=b"key/", range_end=b"key0", serializable=True, sort_order=RangeRequest.ASCEND),
        RangeRequest(key=b"key/", range_end=b"key0", sort_order=RangeRequest.DESCEND),
        RangeRequest(key=b"key/", range_end=b"key0", sort_order=RangeRequest.ASCEND, sort_target=RangeRequest.VALUE),
        RangeRequest(key=b"key/", range_end=b"key0", min_mod_revision=5),
        RangeRequest(key=b"key/", range_end=b"key0", revision=100),
        RangeRequest(key=b"key/", range_end=b"key0", revision=100_000),
        RangeRequest(),
    ],
    ids=str,
)
def test_streaming_range_rpc_returns_the_same_results_and_errors_as_etcd(
    channels: list[grpc.Channel], request_: RangeRequest
) -> None:
    genuine, ours = (answer(channel, request_) for channel in channels)
    assert ours == genuine
