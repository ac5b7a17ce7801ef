"""The watch stream: answers in order, back-pressure without loss, fragments that add up, nothing left behind."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver import limits
from kvserver.api.watch import SharedEvents, WatchCall
from kvserver.errors import Code
from kvserver.proto.kv_pb2 import Event
from kvserver.proto.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from tests.kvserver.api.fakes import FakeNode, FakeStream, as_node, as_stream


class Watching:
    """A watch call on fakes."""

    def __init__(self, node: FakeNode | None = None, shared: SharedEvents | None = None) -> None:
        self.node = node or FakeNode()
        self.stream = FakeStream()
        self.call = WatchCall(as_node(self.node), shared or SharedEvents(), as_stream(self.stream))

    def create(self, key: bytes = b"a", range_end: bytes = b"", **fields: object) -> None:
        """Send a create request."""
        create = WatchCreateRequest(key=key, range_end=range_end, **fields)  # type: ignore[arg-type]
        self.call.on_message(WatchRequest(create_request=create).SerializeToString())

    def cancel(self, watch_id: int) -> None:
        """Send a cancel request."""
        request = WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id))
        self.call.on_message(request.SerializeToString())

    def ask_progress(self) -> None:
        """Send a progress request."""
        self.call.on_message(WatchRequest(progress_request=WatchProgressRequest()).SerializeToString())

    def answers(self) -> list[WatchResponse]:
        """Return what was sent since the last time."""
        return [WatchResponse.FromString(message) for message in self.stream.take()]


def test_watch_created_response_precedes_events() -> None:
    watching = Watching()
    watching.create()
    watching.node.write(b"a", b"1")
    created, event = watching.answers()
    assert created.created
    assert not created.canceled
    assert created.watch_id == 0
    assert created.header.revision == 1
    assert (event.watch_id, event.header.revision) == (0, 2)
    assert [(item.type, item.kv.key, item.kv.value) for item in event.events] == [(Event.PUT, b"a", b"1")]


def test_watch_ids_are_sequential_unless_the_client_picks_one() -> None:
    watching = Watching()
    watching.create()
    watching.create()
    watching.create(watch_id=9)
    watching.create(watch_id=9)
    assert [(answer.watch_id, answer.created, answer.canceled) for answer in watching.answers()] == [
        (0, True, False),
        (1, True, False),
        (9, True, False),
        (-1, True, True),
    ]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"key": b"b", "range_end": b"a"}, "mvcc: watcher range is empty"),
        ({"start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
    ],
)
def test_invalid_watch_request_gets_one_response_marked_both_created_and_cancelled(
    fields: dict[str, bytes], reason: str
) -> None:
    watching = Watching()
    watching.create(**fields)
    (answer,) = watching.answers()
    assert (answer.watch_id, answer.created, answer.canceled, answer.cancel_reason) == (-1, True, True, reason)
    assert watching.node.watchable.watcher_count == 0


def test_cancelled_watcher_receives_no_more_events() -> None:
    watching = Watching()
    watching.create()
    watching.cancel(0)
    watching.cancel(0)
    watching.cancel(7)
    watching.node.write(b"a")
    _, cancelled = watching.answers()
    assert (cancelled.watch_id, cancelled.created, cancelled.canceled) == (0, False, True)


def test_watch_progress_request_returns_the_current_revision_with_watch_id_minus_1() -> None:
    watching = Watching()
    watching.create()
    watching.node.write(b"other")
    watching.answers()
    watching.ask_progress()
    (answer,) = watching.answers()
    assert (answer.watch_id, answer.header.revision, len(answer.events)) == (-1, 2, 0)


def test_watch_from_a_compacted_revision_is_cancelled_with_the_compact_revision() -> None:
    watching = Watching()
    for _ in range(5):
        watching.node.write(b"a")
    for _ in watching.node.store.compact(4):
        pass
    watching.create(start_revision=2)
    watching.node.settle()
    created, cancelled = watching.answers()
    assert created.created
    assert (cancelled.watch_id, cancelled.canceled, cancelled.compact_revision) == (0, True, 4)
    assert cancelled.header.revision == 0
    assert cancelled.header.member_id == 8


def test_watch_events_are_encoded_once_for_all_watchers() -> None:
    shared = SharedEvents()
    node = FakeNode()
    watchings = [Watching(node, shared) for _ in range(3)]
    for watching in watchings:
        watching.create()
        watching.create()
    node.write(b"a", b"value")
    assert shared.revision == 2
    for watching in watchings:
        answers = watching.answers()[2:]
        assert [answer.watch_id for answer in answers] == [0, 1]
        assert all(answer.events[0].kv.value == b"value" for answer in answers)


def test_slow_watch_client_receives_every_event_after_draining() -> None:
    watching = Watching()
    watching.create()
    watching.node.write(b"a", b"1")
    watching.answers()
    watching.stream.buffered_bytes = limits.WIRE_STREAM_HIGH_WATER_BYTES + 1
    for value in (b"2", b"3", b"4"):
        watching.node.write(b"a", value)
    watching.node.settle()
    assert watching.answers() == []
    watching.stream.buffered_bytes = 0
    watching.call.on_drained()
    watching.node.settle()
    watching.node.write(b"a", b"5")
    values = [event.kv.value for answer in watching.answers() for event in answer.events]
    assert values == [b"2", b"3", b"4", b"5"]


def test_slow_watch_client_does_not_delay_other_streams() -> None:
    node = FakeNode()
    slow, fast = Watching(node), Watching(node)
    slow.create()
    fast.create()
    slow.stream.buffered_bytes = limits.WIRE_STREAM_HIGH_WATER_BYTES + 1
    node.write(b"a", b"1")
    assert len(fast.answers()) == 2
    assert len(slow.answers()) == 1


def test_closed_stream_removes_its_watchers() -> None:
    watching = Watching()
    watching.create()
    watching.create(start_revision=1)
    watching.stream.closed = True
    watching.call.on_closed()
    watching.call.on_closed()
    watching.call.on_drained()
    assert watching.node.watchable.watcher_count == 0
    assert watching.node.watchable.streams == {}


def test_malformed_watch_request_ends_the_stream_and_its_watchers() -> None:
    watching = Watching()
    watching.create()
    watching.call.on_message(b"\x0a\x7f")
    assert watching.stream.ending is not None
    assert watching.stream.ending[0] == Code.INTERNAL
    assert watching.stream.ending[1].startswith("grpc: failed to unmarshal the received message")
    assert watching.node.watchable.watcher_count == 0


def test_empty_watch_request_is_ignored() -> None:
    watching = Watching()
    watching.call.on_message(b"")
    assert watching.answers() == []
    assert not watching.stream.closed


def test_watchers_stay_active_after_a_half_close() -> None:
    watching = Watching()
    watching.create()
    watching.call.on_half_close()
    watching.node.write(b"a")
    assert len(watching.answers()) == 2


def test_watch_beyond_the_per_stream_limit_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WATCHERS_PER_STREAM_MAX", 3)
    watching = Watching()
    for _ in range(4):
        watching.create()
    last = watching.answers()[-1]
    assert (last.watch_id, last.canceled) == (-1, True)
    assert "more than 3 watchers" in last.cancel_reason
    watching.cancel(0)
    watching.create()
    assert watching.answers()[-1].created


@settings(max_examples=50, deadline=None)
@given(sizes=st.lists(st.integers(0, 900), min_size=1, max_size=20), bytes_max=st.integers(200, 2000))
def test_watch_fragments_reassemble_to_the_unfragmented_response(sizes: list[int], bytes_max: int) -> None:
    watching = Watching()
    watching.node.request_bytes_max = bytes_max
    watching.create(b"a", b"b", fragment=True)
    watching.create(b"a", b"b")
    watching.answers()
    with watching.node.store.txn():
        for number, size in enumerate(sizes):
            watching.node.store.put(b"a%02d" % number, b"x" * size, 0)
    watching.node.watchable.flush()
    messages = watching.stream.take()
    answers = [WatchResponse.FromString(message) for message in messages]
    whole = [answer for answer in answers if answer.watch_id == 1]
    parts = [(answer, message) for answer, message in zip(answers, messages, strict=True) if answer.watch_id == 0]
    assert len(whole) == 1
    assert [event for answer, _ in parts for event in answer.events] == list(whole[0].events)
    assert [answer.fragment for answer, _ in parts] == [True] * (len(parts) - 1) + [False]
    for answer, message in parts:
        assert len(message) < bytes_max or len(answer.events) == 1
        assert answer.header == whole[0].header


def test_internal_error_in_watch_delivery_ends_only_that_stream(caplog: pytest.LogCaptureFixture) -> None:
    node, shared = FakeNode(), SharedEvents()
    broken, other = Watching(node, shared), Watching(node, shared)
    for watching in (broken, other):
        watching.create()
        watching.create()
        watching.answers()

    def fail(*args: object) -> None:
        raise RuntimeError("a fault of ours")

    broken.stream.send_alike = fail  # type: ignore[method-assign]
    for value in (b"1", b"2"):
        node.write(b"a", value)
    assert broken.stream.ending is not None
    assert broken.stream.ending[0] == Code.UNKNOWN
    assert [answer.events[0].kv.value for answer in other.answers()] == [b"1", b"1", b"2", b"2"]
    assert "a fault of ours" in caplog.text
