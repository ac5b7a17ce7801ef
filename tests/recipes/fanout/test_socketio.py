"""The Socket.IO managers in an outage, and their options."""

from __future__ import annotations

import asyncio
import json
import random
from decimal import Decimal
from functools import partial
from types import SimpleNamespace

import pytest
import socketio

from recipes.integrations.socketio import Manager
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.fanout.sites import Room, Site
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio


async def test_an_emitter_pauses_once_in_an_outage_and_its_events_arrive_afterwards(
    proxy: FaultProxy, site: Site, endpoint: str
) -> None:
    receiver = await site.receiver(Room, endpoint)
    emitter = site.peer(Room, proxy.endpoint, write_only=True, timeout=0.3)
    proxy.cut()
    # The loop would exceed this timeout if each send waited for the unreachable store.
    async with asyncio.timeout(SECONDS_MAX):
        for number in range(250):
            await emitter.send(number)
    proxy.restore()
    assert await receiver.receive(250) == list(range(250))


async def test_a_first_client_in_an_outage_gets_the_events_since_it_connected(
    proxy: FaultProxy, site: Site, endpoint: str
) -> None:
    emitter = site.peer(Room, endpoint)
    await emitter.send("before")
    proxy.cut()
    receiver = await site.receiver(Room, proxy.endpoint, timeout=0.3)
    await emitter.send("during")
    proxy.restore()
    await emitter.send("after")
    assert await receiver.receive(2) == ["during", "after"]


@pytest.mark.one_server_suffices
async def test_an_event_that_expires_in_an_outage_is_logged_and_raises_nothing(
    proxy: FaultProxy, site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    proxy.cut()
    await site.peer(Room, proxy.endpoint, expiry=0.1).send("hello")
    assert "gave up sending 1 messages" in caplog.text


@pytest.mark.one_server_suffices
async def test_an_emitter_queues_a_limited_size_in_an_outage(
    proxy: FaultProxy, site: Site, endpoint: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("recipes.integrations.socketio.KEEP_BYTES", 1)
    receiver = await site.receiver(Room, endpoint)
    emitter = site.peer(Room, proxy.endpoint, timeout=0.1)
    proxy.cut()
    for value in "in flight", "queued", "dropped", "dropped":
        await emitter.send(value)
    proxy.restore()
    assert await receiver.receive(2) == ["in flight", "queued"]
    await emitter.send("after")
    assert await receiver.receive() == ["after"]
    assert caplog.text.count("dropping new events") == 1


async def test_a_write_only_manager_encodes_with_its_json_module(site: Site, node: EmbeddedNode) -> None:
    receiver = await site.receiver(Room, node.endpoint)
    module = SimpleNamespace(dumps=partial(json.dumps, default=str))
    await site.peer(Room, node.endpoint, write_only=True, json=module).send(Decimal("1.50"))
    assert await receiver.receive() == ["1.50"]


async def test_a_bad_event_raises_and_does_not_affect_the_next(site: Site, node: EmbeddedNode) -> None:
    receiver = await site.receiver(Room, node.endpoint)
    emitter = site.peer(Room, node.endpoint)
    with pytest.raises(TypeError):
        await emitter.send(object())
    with pytest.raises(ValueError, match="the limit is"):
        await emitter.send(random.Random(1).randbytes(2**20))
    await emitter.send("good")
    assert await receiver.receive() == ["good"]


async def test_eventlet_is_rejected(node: EmbeddedNode) -> None:
    server = socketio.Server(async_mode="threading", client_manager=Manager(node.endpoint))
    server.async_mode = "eventlet"
    for call in server.manager.initialize, partial(server.manager.pre_connect, "socket", "/"):
        with pytest.raises(RuntimeError, match="pass async_mode='threading'"):
            call()


async def test_a_client_that_leaves_while_its_server_subscribes_is_not_admitted(site: Site, node: EmbeddedNode) -> None:
    manager = site.peer(Room, node.endpoint).manager
    server = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
    on = server.eio.handlers
    await on["connect"]("socket", {})
    await asyncio.gather(on["message"]("socket", "0"), on["disconnect"]("socket", server.reason.TRANSPORT_CLOSE))
    assert not manager.rooms


async def test_an_initialized_server_without_clients_receives_acknowledgements(site: Site, node: EmbeddedNode) -> None:
    receiver = await site.receiver(Room, node.endpoint)
    manager = site.peer(Room, node.endpoint).manager
    server = socketio.AsyncServer(async_mode="asgi", client_manager=manager)
    manager.initialize()
    host = manager._host.get()
    await eventually(lambda: host._reader and host._reader._offset)
    answers: list[str] = []
    await server.emit("news", "question", to="lobby", callback=answers.append)
    assert await receiver.receive() == ["question"]
    await receiver.manager.server.eio.handlers["message"]("socket", '31["answer"]')
    await eventually(lambda: answers == ["answer"])
