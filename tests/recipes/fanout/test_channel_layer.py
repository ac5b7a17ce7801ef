"""The channel layer's groups, named channels, limits and errors."""

from __future__ import annotations

import asyncio
import gc
import re
import weakref
from enum import Enum, StrEnum
from typing import Any

import pytest
from channels.exceptions import ChannelFull, MessageTooLarge

from kvserver.errors import Code
from recipes import Client, ClientError, OutcomeUnknownError, Topic
from recipes.integrations.django._channels import named
from recipes.integrations.django._channels.router import Router
from recipes.integrations.django.channels import ChannelLayer
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.fanout.sites import Group, Named, Peer, Site
from tests.support.clock import NEVER
from tests.support.interceptor import Requests
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def unread(peer: Group) -> list[Any]:
    """Return every value that has been sent to a peer's channel."""
    await peer.layer.send(peer.channel, {"value": "end"})
    values = []
    while (received := await peer.receive()) != ["end"]:
        values += received
    return values


@pytest.mark.only_warnings
@pytest.mark.parametrize("by_owner", [True, False])
async def test_a_channel_gets_exactly_the_messages_between_its_join_and_its_leave(
    site: Site, endpoint: str, by_owner: bool
) -> None:
    owner, other = site.peer(Group, endpoint), site.peer(Group, endpoint)
    owner.channel = await owner.layer.new_channel()
    layer = (owner if by_owner else other).layer
    await other.send("before")
    for _ in range(2):
        await layer.group_add("lobby", owner.channel)
    await other.send("between")
    await other.layer.group_send("kitchen", {"value": "other group"})
    for _ in range(2):
        await layer.group_discard("lobby", owner.channel)
    await other.send("after")
    assert await unread(owner) == ["between"]


async def test_each_channel_gets_its_own_copy(site: Site, node: EmbeddedNode) -> None:
    peer = await site.receiver(Group, node.endpoint)
    first = peer.channel
    await peer.join()
    await peer.send([1])
    (await peer.layer.receive(first))["value"].append(2)
    assert await peer.receive() == [[1]]


async def test_a_join_that_is_lost_with_the_store_still_takes_effect(
    site: Site, node: EmbeddedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = Router._apply
    lost = []
    async with EmbeddedNode() as empty, FaultProxy(node.endpoint) as proxy:
        earlier = site.peer(Group, node.endpoint)
        # Raise the first store's revision, so that the revision of the store that replaces it is lower.
        for number in range(20):
            await earlier.send(number)
        monkeypatch.setattr(Router, "_apply", lambda _, record: lost.append(record))
        peer = await site.receiver(Group, proxy.endpoint)
        await eventually(lambda: lost)
        monkeypatch.setattr(Router, "_apply", apply)
        proxy.redirect(empty.endpoint)
        await peer.send("hello")
        assert await unread(peer) == ["hello"]


async def test_a_process_stops_reading_after_its_last_consumer_and_starts_again(site: Site, node: EmbeddedNode) -> None:
    peer = site.peer(Group, node.endpoint, expiry=0.1)
    router = peer.layer._router.get()
    await peer.join()
    reader = router._reader
    router.mailboxes.close(peer.channel)
    await eventually(reader.task.done)

    router.mailboxes._expiry = NEVER
    await peer.join()
    await site.peer(Group, node.endpoint).send("hello")
    assert await peer.receive() == ["hello"]


async def test_the_channel_of_an_ended_consumer_is_forgotten(site: Site, node: EmbeddedNode) -> None:
    peer = site.peer(Group, node.endpoint, expiry=0.1)
    mailboxes = peer.layer._router.get().mailboxes

    async def consume() -> None:
        await peer.join()
        await peer.receive()

    consumer = asyncio.create_task(consume())
    await eventually(lambda: peer.channel in mailboxes and mailboxes._by_channel[peer.channel].waiters)
    consumer.cancel()
    await eventually(lambda: not mailboxes)


async def test_flush_deletes_messages_and_groups_in_all_processes(site: Site, endpoint: str) -> None:
    own, other = await site.receiver(Group, endpoint), await site.receiver(Group, endpoint)
    jobs = site.peer(Named, endpoint)
    # This also makes sure that the other process has seen its channel join the group.
    assert await unread(other) == []
    await own.send("old")
    await jobs.send("old")
    await own.layer.flush()
    receiving = asyncio.create_task(own.receive())
    await own.send("to the former group")
    await own.layer.send(own.channel, {"value": "new"})
    await jobs.send("new")
    assert await receiving == await jobs.receive() == ["new"]
    await eventually(lambda: not other.layer._router.get().mailboxes._by_group)
    assert await unread(other) == []


async def test_a_full_channel_loses_its_oldest_messages_and_delays_no_other(
    site: Site, node: EmbeddedNode, caplog: pytest.LogCaptureFixture
) -> None:
    peer = await site.receiver(Group, node.endpoint, channel_capacity={"slow.*": 2})
    slow = await peer.layer.new_channel("slow")
    await peer.layer.group_add("lobby", slow)
    await asyncio.gather(*map(peer.send, range(5)))
    assert await unread(peer) == [0, 1, 2, 3, 4]
    assert [(await peer.layer.receive(slow))["value"] for _ in range(2)] == [3, 4]
    assert caplog.text.count("loses the oldest") == 1


@pytest.mark.parametrize("options", [{"capacity": 2}, {"channel_capacity": {re.compile("jo"): 2}}])
async def test_a_full_named_channel_rejects_sends_until_it_is_read(
    site: Site, node: EmbeddedNode, options: dict[str, Any]
) -> None:
    peer = site.peer(Named, node.endpoint, **options)
    await peer.send(1)
    await peer.send(2)
    with pytest.raises(ChannelFull, match="'jobs' has 2 unread"):
        await peer.send(3)
    assert await peer.receive() == [1]
    await peer.send(4)
    assert await peer.receive(2) == [2, 4]


async def test_a_denied_receive_is_raised_and_not_logged(
    site: Site, node: EmbeddedNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def deny(*_: object, **__: object) -> None:
        raise ClientError(Code.PERMISSION_DENIED, "permission denied")

    peer = site.peer(Named, node.endpoint)
    await peer.send(1)
    monkeypatch.setattr(named, "commit_once", deny)
    with pytest.raises(ClientError, match="permission denied"):
        await peer.receive()
    assert "unexpected error" not in caplog.text


async def test_each_message_of_a_named_channel_goes_to_one_worker(site: Site, endpoint: str) -> None:
    first, second = site.peer(Named, endpoint), site.peer(Named, endpoint)
    receiving = asyncio.gather(first.receive(10), first.receive(10), second.receive(10))
    await asyncio.gather(*map(second.send, range(30)))
    assert sorted(value for values in await receiving for value in values) == list(range(30))


async def test_a_named_send_whose_response_is_lost_is_not_repeated_after_its_delivery(
    site: Site, endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sender, worker = site.peer(Named, endpoint), site.peer(Named, endpoint)
    receiving = asyncio.create_task(worker.receive())

    async def lose_response() -> None:
        await eventually(receiving.done)
        raise OutcomeUnknownError(Code.UNAVAILABLE, "the connection broke")

    Requests(sender.client, monkeypatch).after("Txn", lose_response)
    await sender.send("first")
    await sender.send("second")
    assert await receiving + await worker.receive() == ["first", "second"]


async def test_a_worker_whose_response_is_lost_gets_the_message_that_it_took(
    site: Site, endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lose_response() -> None:
        raise OutcomeUnknownError(Code.UNAVAILABLE, "the connection broke")

    worker = site.peer(Named, endpoint)
    await worker.send("first")
    await worker.send("second")
    Requests(worker.client, monkeypatch).after("Txn", lose_response)
    assert await worker.receive() == ["first"]


@pytest.mark.parametrize("is_same_process", [True, False])
async def test_a_message_that_a_cancelled_worker_took_goes_to_the_next_one(
    site: Site, endpoint: str, is_same_process: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(named, "HOLD_SECONDS", NEVER if is_same_process else 0)
    worker = site.peer(Named, endpoint)
    await worker.send("job")
    loop = asyncio.get_running_loop()

    async def cancel() -> None:
        loop.call_soon_threadsafe(receiving.cancel)
        await eventually(receiving.done)

    requests = Requests(worker.client, monkeypatch)
    requests.after("Txn", cancel)
    receiving = asyncio.create_task(worker.receive())
    with pytest.raises(asyncio.CancelledError):
        await receiving
    if not is_same_process:
        # Wait for the second txn, which puts the message back.
        await eventually(lambda: requests.sent.count("Txn") == 2)
        monkeypatch.setattr(named, "HOLD_SECONDS", NEVER)
        worker = site.peer(Named, endpoint)
    assert await worker.receive() == ["job"]


@pytest.mark.one_server_suffices
async def test_unread_messages_leave_the_store_after_expiry(site: Site, endpoint: str, namespace: str) -> None:
    for kind in Group, Named:
        await site.peer(kind, endpoint, expiry=1).send("perishable")

    async def are_gone() -> bool:
        return not [item async for item in kv.scan("") if item.key.startswith(("topics/", "channels.named/"))]

    async with Client(endpoint, namespace=namespace, timeout=60) as kv:
        await eventually(are_gone)


@pytest.mark.one_server_suffices
async def test_calls_raise_in_a_long_outage(proxy: FaultProxy, site: Site) -> None:
    proxy.cut()
    layer = site.peer(Group, proxy.endpoint, timeout=0.1).layer
    calls = [layer.new_channel(), layer.send("jobs", {}), layer.group_add("lobby", "a!b")]
    calls += [layer.group_send("lobby", {}) for _ in range(200)]
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(error, ClientError) for error in errors)
    assert proxy.endpoint in str(errors[-1])
    await eventually(lambda: not layer._router.get().mailboxes)


async def test_a_foreign_message_on_the_topic_is_skipped_with_a_warning(
    site: Site, node: EmbeddedNode, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    peer = await site.receiver(Group, node.endpoint)
    async with node.client(namespace=namespace) as kv:
        await Topic(kv, "channels").publish_many([{"id": 7}, "7", b""])
    assert await unread(peer) == []
    assert caplog.text.count("no channel layer wrote") == 3


@pytest.mark.parametrize("name", ["", "a/b", "a b", "x" * 100, None])
async def test_a_bad_name_raises_type_error(site: Site, node: EmbeddedNode, name: Any) -> None:
    layer = site.peer(Group, node.endpoint).layer
    calls = [layer.send(name, {}), layer.receive(name), layer.group_send(name, {})]
    for change in layer.group_add, layer.group_discard:
        calls += [change(name, "a!b"), change("lobby", name)]
    for call in calls:
        with pytest.raises(TypeError, match="name must be"):
            await call


async def test_a_named_channel_cannot_join_a_group(site: Site, node: EmbeddedNode) -> None:
    with pytest.raises(TypeError, match="cannot be in a group"):
        await site.peer(Group, node.endpoint).layer.group_add("lobby", "jobs")


@pytest.mark.parametrize("message", ["text", {"a": object()}, {"a": 2**64}, {"a": "\ud800"}, {(1, 2): 3}])
async def test_a_bad_message_raises_type_error(site: Site, node: EmbeddedNode, message: Any) -> None:
    layer = site.peer(Group, node.endpoint).layer
    for send in layer.send, layer.group_send:
        with pytest.raises(TypeError, match="a channel message"):
            await send("lobby", message)


@pytest.mark.parametrize("kind", [Group, Named])
async def test_a_large_message_raises_message_too_large(site: Site, node: EmbeddedNode, kind: type[Peer]) -> None:
    with pytest.raises(MessageTooLarge, match="the limit is"):
        await site.peer(kind, node.endpoint).send(bytes(2**20))


@pytest.mark.parametrize(
    ("option", "value"),
    [("prefix", "a/b"), ("expiry", 0), ("group_expiry", -1), ("capacity", 0), ("channel_capacity", {"a": 0})],
)
async def test_a_bad_option_is_rejected_by_name(option: str, value: object) -> None:
    with pytest.raises(ValueError, match=option):
        ChannelLayer(**{option: value})


async def test_a_list_of_endpoints_is_rejected_with_the_right_form(node: EmbeddedNode) -> None:
    with pytest.raises(TypeError, match="separated by commas"):
        ChannelLayer([node.endpoint])


@pytest.mark.only_warnings
@pytest.mark.parametrize("names", [Enum("Names", {"JOBS": "jobs"}, type=str), StrEnum("Names", {"JOBS": "jobs"})])
async def test_an_enum_member_names_the_channel_or_group_of_its_value(
    site: Site, node: EmbeddedNode, names: Any
) -> None:
    by_value, by_member = site.peer(Named, node.endpoint), site.peer(Named, node.endpoint)
    by_member.channel = names.JOBS
    for sender, receiver in (by_member, by_value), (by_value, by_member):
        await sender.send("first")
        await receiver.send("second")
        assert await receiver.receive() == ["first"]
        assert await receiver.receive() == ["second"]

    consumer = await site.receiver(Group, node.endpoint)
    await consumer.layer.group_add(names.JOBS, consumer.channel)
    await consumer.layer.group_send("jobs", {"value": "by value"})
    await consumer.layer.group_send(names.JOBS, {"value": "by member"})
    assert await unread(consumer) == ["by value", "by member"]


async def test_a_channel_does_not_keep_the_task_that_created_it_alive(site: Site, node: EmbeddedNode) -> None:
    peer = site.peer(Group, node.endpoint)
    view = asyncio.create_task(peer.join())
    await view
    reference = weakref.ref(view)
    del view
    await peer.send("reply")
    assert await peer.receive() == ["reply"]
    gc.collect()
    assert reference() is None
