"""Hypothesis strategies for the responses that the gateway encodes as JSON."""

from __future__ import annotations

from hypothesis import strategies as st

from kvserver.proto.kv_pb2 import Event, KeyValue
from kvserver.proto.rpc_pb2 import RangeResponse, ResponseHeader, ResponseOp, StatusResponse, TxnResponse, WatchResponse

INT64 = st.integers(-(1 << 63), (1 << 63) - 1)
UINT64 = st.integers(0, (1 << 64) - 1)
KEY_VALUES = st.builds(
    KeyValue,
    key=st.binary(max_size=8),
    value=st.binary(max_size=8),
    create_revision=INT64,
    mod_revision=INT64,
    version=INT64,
    lease=INT64,
)
HEADERS = st.builds(ResponseHeader, cluster_id=UINT64, member_id=UINT64, revision=INT64, raft_term=UINT64)
RANGES = st.builds(RangeResponse, header=HEADERS, kvs=st.lists(KEY_VALUES, max_size=3), more=st.booleans(), count=INT64)
RESPONSES = st.one_of(
    RANGES,
    st.builds(
        TxnResponse,
        header=st.none() | HEADERS,
        succeeded=st.booleans(),
        responses=st.lists(st.builds(ResponseOp, response_range=RANGES), max_size=2),
    ),
    st.builds(
        WatchResponse,
        header=HEADERS,
        watch_id=INT64,
        cancel_reason=st.text(max_size=5),
        events=st.lists(st.builds(Event, type=st.sampled_from([0, 1]), kv=KEY_VALUES, prev_kv=st.none() | KEY_VALUES)),
    ),
    st.builds(StatusResponse, header=HEADERS, version=st.text(max_size=8), errors=st.lists(st.text(max_size=4))),
)
