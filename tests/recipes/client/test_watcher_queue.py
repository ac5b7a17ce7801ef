"""When a watcher's queue pauses and resumes its watch, and what its reader sees."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from kvserver.proto import kv_pb2
from recipes import ClientError, CompactedError, ForkedError
from recipes.client import watcher
from recipes.client.transport.watch import Subscription, WatchSpec
from recipes.client.watcher import Watcher
from tests.support.virtual_time import in_virtual_time, settle

virtual = in_virtual_time()


def events(*revisions: int) -> list[kv_pb2.Event]:
    return [kv_pb2.Event(kv=kv_pb2.KeyValue(mod_revision=revision)) for revision in revisions]


SIZE = watcher.EVENT_BYTES + events(1)[0].ByteSize()


def new_watcher() -> tuple[Watcher, Subscription, Mock]:
    hub = Mock(unread_bytes=0)
    hub.add.side_effect = lambda spec, sink, revision: Subscription(hub, spec, sink, revision)
    reader = Watcher(hub, WatchSpec(b"k"), 0, 0)
    return reader, reader._queue._subscription, hub


@pytest.mark.parametrize(
    ("limits", "resumes_with"),
    [
        ({"QUEUE_EVENTS_MAX": 4, "QUEUE_EVENTS_LOW": 2}, 2),
        ({"QUEUE_BYTES_MAX": 4 * SIZE, "QUEUE_BYTES_LOW": SIZE}, 1),
        ({"UNREAD_BYTES_MAX": 4 * SIZE}, 3),
    ],
)
@virtual
async def test_watch_is_paused_at_a_high_mark_and_resumed_at_the_low_one(limits, resumes_with, monkeypatch) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(watcher, name, value)
    reader, subscription, hub = new_watcher()
    for unread in (1, 2, 3, 4):
        subscription.sink.on_events(events(1))
        assert (subscription.paused, hub.unread_bytes) == (unread == 4, unread * SIZE)
    for unread in (3, 2, 1):
        await reader.next()
        assert subscription.paused is (unread > resumes_with)
    reader.close()
    assert (hub.unread_bytes, subscription.closed) == (0, True)
    with pytest.raises(StopAsyncIteration):
        await reader.next()


@virtual
async def test_watch_resumes_only_when_its_queue_is_empty_while_other_watchers_use_up_the_memory() -> None:
    reader, subscription, hub = new_watcher()
    hub.unread_bytes = watcher.UNREAD_BYTES_MAX - SIZE
    subscription.sink.on_events(events(1, 1, 2))
    await reader.next()
    assert ([event.revision for event in reader.rest(1)], subscription.paused) == ([1], True)
    assert (len(reader.rest(2)), subscription.paused) == (1, False)


@virtual
async def test_watcher_is_interrupted_until_it_starts_or_resumes() -> None:
    reader, subscription, _ = new_watcher()
    sink = subscription.sink
    states = [reader.interrupted]
    for step in (sink.on_interrupted, lambda: sink.on_started(1), sink.on_interrupted, sink.on_resumed):
        step()
        states.append(reader.interrupted)
    assert states == [False, True, False, True, False]


@pytest.mark.parametrize("fails", [False, True])
@virtual
async def test_wait_for_the_start_ends_when_the_watch_fails_or_is_closed(fails: bool) -> None:
    reader, subscription, _ = new_watcher()
    starting = asyncio.create_task(reader.started())
    await settle()
    if fails:
        subscription.sink.on_failed(CompactedError())
    else:
        reader.close()
    with pytest.raises(CompactedError) if fails else pytest.raises(ClientError, match="closed before"):
        await starting
    reader.close()
    with pytest.raises(StopAsyncIteration):
        await reader.next()


@virtual
async def test_forked_child_sees_neither_the_start_nor_the_events_of_its_parents_watch() -> None:
    reader, subscription, hub = new_watcher()
    subscription.sink.on_started(1)
    subscription.sink.on_events(events(2))
    hub.unread_bytes = 0
    subscription.sink.on_forked()
    for read in (reader.started, reader.next):
        with pytest.raises(ForkedError):
            await read()
    reader.close()
    assert (hub.unread_bytes, subscription.sink.loop) == (0, None)
