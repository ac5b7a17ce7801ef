from __future__ import annotations

import asyncio

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError, CompactedError, Put, WatchEvent
from recipes.client import watcher
from recipes.client.transport.watch import RESUMING_MAX
from recipes.testing import FaultProxy, compact, drop_connection
from tests.recipes.conftest import THROUGH_PROXY, Connect

pytestmark = pytest.mark.asyncio

SECONDS = 60


async def take(events: watcher.Watcher, count: int) -> list[WatchEvent]:
    return [await events.next(SECONDS) for _ in range(count)]


async def test_watch_yields_create_update_and_delete_events(kv: Client) -> None:
    async with kv.watch("app/", prefix=True, previous=True) as events:
        first = await kv.put("app/a", "1")
        await kv.put("app/a", "2")
        await kv.put("other", "-")
        await kv.delete("app/a")
        created, changed, deleted = await take(events, 3)
    assert created.is_put
    assert created.is_create
    assert (created.key, created.text, created.revision) == ("app/a", "1", first.revision)
    assert created.previous is None
    assert not changed.is_create
    assert changed.previous is not None
    assert changed.previous.text == "1"
    assert deleted.is_delete
    assert deleted.previous is not None
    assert deleted.previous.text == "2"


async def test_watch_from_a_past_revision_replays_earlier_events(kv: Client) -> None:
    first = await kv.put("k", "1")
    await kv.put("k", "2")
    async with kv.watch("k", start_revision=first.revision) as events:
        assert [event.text for event in await take(events, 2)] == ["1", "2"]


async def test_watch_filters_puts_or_deletes(kv: Client) -> None:
    async with kv.watch("k", puts=False) as deletions, kv.watch("k", deletes=False) as writes:
        await kv.put("k", "1")
        await kv.delete("k")
        await kv.put("k", "2")
        assert (await deletions.next(SECONDS)).is_delete
        assert [event.text for event in await take(writes, 2)] == ["1", "2"]


async def test_watcher_started_returns_the_start_revision(kv: Client) -> None:
    put = await kv.put("k", "1")
    events = kv.watch("k")
    assert await events.started() >= put.revision
    with pytest.raises(TimeoutError):
        await events.next(0.05)
    events.close()
    with pytest.raises(StopAsyncIteration):
        await events.next(SECONDS)


async def test_closing_a_watcher_ends_the_iteration_of_a_waiting_reader(kv: Client) -> None:
    events = kv.watch("k")

    async def read() -> list[WatchEvent]:
        return [event async for event in events]

    reader = asyncio.ensure_future(read())
    await events_started(kv)
    events.close()
    assert await asyncio.wait_for(reader, SECONDS) == []


async def events_started(kv: Client) -> None:
    # A round trip gives the watch time to start.
    await kv.get("anything")


async def test_unreferenced_watcher_cancels_its_watch(kv: Client) -> None:
    first = await kv.put("k", "1")
    async for _ in kv.watch("k", start_revision=first.revision):
        break
    await kv.get("a round trip")
    assert not kv._core.watches._subscriptions


async def test_watcher_that_is_cancelled_while_it_is_entered_cancels_its_watch(kv: Client) -> None:
    # The variable keeps the watcher alive after the cancellation, as a traceback would.
    events = kv.watch("k")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0), events:
            pytest.fail("the watch cannot start without a round trip")
    assert not kv._core.watches._subscriptions


async def test_watch_resumes_after_reconnects_without_gaps_or_duplicates(kv: Client, connect: Connect) -> None:
    writer = await connect()
    events = kv.watch("k/", prefix=True)
    await events.started()
    total, seen = 300, []

    async def write() -> None:
        for number in range(total):
            await writer.txn(then=[Put(f"k/{number}", ""), Put(f"k/{number}+", "")])

    writing = asyncio.ensure_future(write())
    while len(seen) < 2 * total:
        event = await events.next(SECONDS)
        seen.append(event)
        if len(seen) % 40 == 0:
            drop_connection(kv)
    await writing
    assert [event.key for event in seen] == [f"k/{n}{plus}" for n in range(total) for plus in ("", "+")]
    revisions = [event.revision for event in seen]
    assert revisions == sorted(revisions)
    events.close()


async def test_watch_delivers_events_written_during_an_outage_after_reconnect(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    writer = await connect()
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        kv.watch("k") as events,
    ):
        await writer.put("k", "1")
        assert (await events.next(SECONDS)).text == "1"
        proxy.cut()
        await writer.put("k", "2")
        await writer.put("k", "3")
        with pytest.raises(TimeoutError):
            await events.next(0.1)
        proxy.restore()
        assert [event.text for event in await take(events, 2)] == ["2", "3"]


async def test_watch_fails_over_to_another_endpoint(endpoint: str, namespace: str, connect: Connect) -> None:
    writer = await connect()
    async with (
        FaultProxy(endpoint) as one,
        FaultProxy(endpoint) as two,
        Client(f"{one.endpoint},{two.endpoint}", namespace=namespace) as kv,
        kv.watch("k") as events,
    ):
        one.cut()
        await writer.put("k", "1")
        assert (await events.next(SECONDS)).text == "1"
        assert two.connections >= 1


async def test_watch_raises_compacted_error_after_compaction_while_disconnected(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    writer = await connect()
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        kv.watch("k") as events,
    ):
        await writer.put("k", "1")
        assert (await events.next(SECONDS)).text == "1"
        proxy.cut()
        await writer.put("k", "2")
        await writer.put("k", "3")
        revision = await compact(writer)
        proxy.restore()
        with pytest.raises(CompactedError) as caught:
            await events.next(SECONDS)
        # etcd's gRPC proxy may merge a watch into one that has ended, and then does not report the compaction revision.
        assert caught.value.compact_revision == revision or (THROUGH_PROXY and caught.value.compact_revision == 0)


async def test_watch_from_a_compacted_revision_raises_compacted_error(kv: Client) -> None:
    old = await kv.put("k", "1")
    await kv.put("k", "2")
    await compact(kv)
    events = kv.watch("k", start_revision=old.revision)
    with pytest.raises(CompactedError):
        await events.next(SECONDS)


async def test_many_watches_share_one_stream(kv: Client) -> None:
    watchers = [kv.watch(f"k{number}") for number in range(50)]
    for each in watchers:
        await each.started()
    for number in range(50):
        await kv.put(f"k{number}", str(number))
    assert [(await each.next(SECONDS)).text for each in watchers] == [str(number) for number in range(50)]
    for each in watchers:
        each.close()


async def test_client_limits_how_many_watches_it_recreates_concurrently_after_a_reconnect(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, hub = await connect(), kv._core.watches
    numbers = range(2 * RESUMING_MAX)
    watchers = [kv.watch(f"k{number}") for number in numbers]
    for each in watchers:
        await each.started()
    in_flight, receive = [], hub._receive_created

    def record(response: object) -> None:
        in_flight.append(len(hub._creating))
        receive(response)

    monkeypatch.setattr(hub, "_receive_created", record)
    drop_connection(kv)
    await writer.txn(then=[Put(f"k{number}", str(number)) for number in numbers])
    assert [(await each.next(SECONDS)).text for each in watchers] == [str(number) for number in numbers]
    assert 1 <= max(in_flight) <= RESUMING_MAX
    for each in watchers:
        each.close()


async def test_slow_watch_reader_buffers_a_bounded_number_of_events_and_misses_none(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "QUEUE_EVENTS_MAX", 16)
    monkeypatch.setattr(watcher, "QUEUE_EVENTS_LOW", 4)
    events, other = kv.watch("k"), kv.watch("k")
    await events.started()
    await other.started()
    for number in range(100):
        await kv.put("k", str(number))
        # The watcher that is not being read does not slow down the other one.
        assert (await other.next(SECONDS)).text == str(number)
        assert len(events._queue.events) <= 17
    assert [event.text for event in await take(events, 100)] == [str(number) for number in range(100)]
    events.close()
    other.close()


async def test_slow_watch_readers_share_one_memory_limit(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watcher, "UNREAD_BYTES_MAX", 20 * watcher.EVENT_BYTES)
    readers = [kv.watch("k") for _ in range(10)]
    for reader in readers:
        await reader.started()
    for number in range(30):
        await kv.put("k", str(number))
        # Events that are in flight when the limit of 20 is reached still arrive, which adds one for each reader.
        assert sum(len(reader._queue.events) for reader in readers) <= 30
    for reader in readers:
        assert [event.text for event in await take(reader, 30)] == [str(number) for number in range(30)]
        reader.close()
    assert kv._core.watches.unread_bytes == 0


async def test_rejected_watch_does_not_affect_other_watches(kv: Client) -> None:
    async with kv.watch("k") as fine:
        refused = kv.watch("b", range_end="a")
        with pytest.raises(ClientError) as caught:
            await refused.next(SECONDS)
        assert caught.value.code == Code.CANCELLED
        await kv.put("k", "1")
        assert (await fine.next(SECONDS)).text == "1"


async def test_closing_the_client_ends_its_watches(connect: Connect) -> None:
    kv = await connect()
    events = kv.watch("k")
    await events.started()
    await kv.close()
    with pytest.raises(ClientError, match="closed"):
        await events.next(SECONDS)


async def test_second_concurrent_reader_of_a_watcher_raises_runtime_error(kv: Client) -> None:
    async with kv.watch("k") as events:
        reader = asyncio.ensure_future(events.next())
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="two readers"):
            await events.next()
        reader.cancel()
