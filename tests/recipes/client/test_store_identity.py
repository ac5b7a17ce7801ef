"""How responses show that the store was replaced."""

from __future__ import annotations

import pytest

from kvserver.errors import Code
from kvserver.proto import kv_pb2, rpc_pb2
from recipes.client.transport.store_identity import (
    JUMP_REVISIONS,
    SMALL_STORE_REVISION,
    VALUE_BYTES_MAX,
    StoreChange,
    StoreIdentity,
    StoreMark,
)
from recipes.errors import ClientError, CompactedError, DeadlineExceededError, UnavailableError
from tests.recipes.client.scripted import script, scripted_channel

pytestmark = pytest.mark.asyncio

DENIED = ClientError(Code.PERMISSION_DENIED, "denied")
KEYS = [b"a", b"b", b"c", b"d"]


def record(**changes: object) -> kv_pb2.KeyValue:
    return kv_pb2.KeyValue(**{"key": b"known", "value": b"v", "mod_revision": 7, "version": 1} | changes)


def response(revision: int, *records: kv_pb2.KeyValue, cluster_id: int = 1) -> bytes:
    header = rpc_pb2.ResponseHeader(cluster_id=cluster_id, revision=revision)
    return rpc_pb2.RangeResponse(header=header, kvs=records).SerializeToString()


def identity(*outcomes: object) -> StoreIdentity:
    channel = scripted_channel()
    channel.unary = script(*outcomes)
    return StoreIdentity(channel)


def requests(store: StoreIdentity) -> list[rpc_pb2.RangeRequest]:
    calls = store._channel.unary.call_args_list
    assert all(call.kwargs["read_only"] for call in calls)
    return [rpc_pb2.RangeRequest.FromString(call.args[1]) for call in calls]


@pytest.mark.parametrize(
    ("outcomes", "change"),
    [
        pytest.param([response(10, record())], StoreChange.NONE, id="same"),
        pytest.param([response(9, record())], StoreChange.REWOUND, id="lower revision"),
        pytest.param([response(11)], StoreChange.REWOUND, id="no record"),
        pytest.param([response(11, record(value=b"w"))], StoreChange.REWOUND, id="other value"),
        pytest.param([response(11, record(version=2))], StoreChange.REWOUND, id="other version"),
        pytest.param([ClientError(Code.OUT_OF_RANGE, "future")], StoreChange.REWOUND, id="future revision"),
        pytest.param([CompactedError(), response(10)], StoreChange.NONE, id="compacted"),
        pytest.param([CompactedError(), response(9)], StoreChange.REWOUND, id="compacted and lower"),
        pytest.param([DENIED, DENIED, response(9)], StoreChange.REWOUND, id="denied and lower"),
        pytest.param([DENIED] * 4, StoreChange.NONE, id="all denied"),
        pytest.param([response(10, record(), cluster_id=2)], StoreChange.RESTORED, id="other cluster"),
        pytest.param([response(9, record(), cluster_id=2)], StoreChange.REWOUND, id="other cluster and lower"),
        pytest.param([response(10, record(), cluster_id=0)], StoreChange.NONE, id="unknown cluster"),
        pytest.param([CompactedError(), response(10 + JUMP_REVISIONS)], StoreChange.NONE, id="busy"),
        pytest.param([CompactedError(), response(11 + JUMP_REVISIONS)], StoreChange.RESTORED, id="bumped"),
    ],
)
async def test_check_compares_the_cluster_id_the_revision_and_the_record(outcomes, change: StoreChange) -> None:
    store = identity(*outcomes)
    store.saw_mark(StoreMark(1, 5))
    store.saw(10, record())
    store.saw(9, record(key=b"not newer"))
    assert await store.check(KEYS) is change
    expected = [(b"known", 7, False), (b"known", 0, True), (b"a", 0, True), (b"b", 0, True)]
    assert [(one.key, one.revision, one.keys_only) for one in requests(store)] == expected[: len(outcomes)]


@pytest.mark.parametrize(("size", "is_compared"), [(VALUE_BYTES_MAX, True), (VALUE_BYTES_MAX + 1, False)])
async def test_large_value_is_neither_read_nor_compared(size: int, is_compared: bool) -> None:
    store = identity(response(10, record(value=b"")))
    store.saw(10, record(value=bytes(size)))
    assert await store.check(KEYS) is (StoreChange.REWOUND if is_compared else StoreChange.NONE)
    assert requests(store)[0].keys_only is not is_compared


@pytest.mark.parametrize("known", [record(), None])
@pytest.mark.parametrize("error", [UnavailableError("down"), DeadlineExceededError("slow")])
async def test_outage_is_no_verdict_and_a_forgotten_store_needs_none(known, error: ClientError) -> None:
    store = identity(error, response(10))
    store.saw(10, known)
    with pytest.raises(type(error)):
        await store.check(KEYS)
    store.forget()
    assert (await store.check(KEYS), store.record, len(requests(store))) == (StoreChange.NONE, None, 1)


@pytest.mark.parametrize(
    ("revision", "outcomes", "learns"),
    [
        (1, [response(10, record())], True),
        (SMALL_STORE_REVISION, [response(10), response(10, record())], True),
        (SMALL_STORE_REVISION + 1, [response(10)], False),
        (1, [DENIED], False),
    ],
)
async def test_record_is_looked_for_outside_the_range_only_in_a_small_store(revision, outcomes, learns) -> None:
    store = identity(*outcomes)
    store.saw(revision)
    await store.learn_record(b"a", b"b")
    assert store.record == (record() if learns else None)
    assert [(one.key, one.limit) for one in requests(store)] == [(b"a", 1), (b"\0", 1)][: len(outcomes)]


@pytest.mark.parametrize("outcome", [CompactedError(), response(10), DENIED, RuntimeError("closed")])
async def test_revision_is_compacted_only_if_the_server_says_so(outcome: object) -> None:
    store = identity(outcome)
    assert await store.is_compacted(b"a", 3) is isinstance(outcome, CompactedError)
    assert requests(store) == [rpc_pb2.RangeRequest(key=b"a", revision=3, keys_only=True)]
