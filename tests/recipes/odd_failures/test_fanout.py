"""The Socket.IO managers and the channel layer: a failure is raised or logged, and the next message arrives."""

from __future__ import annotations

import json
import sys
import threading
from types import SimpleNamespace

import pytest
import pytest_asyncio
import socketio

from recipes import Topic
from recipes._runtime.event_loops.background import background_loop
from recipes._runtime.event_loops.cross_thread import run_on_loop
from recipes.integrations.socketio import AsyncManager, Manager
from tests.recipes.fanout.sites import Group, Room, Site
from tests.recipes.odd_failures.forms import ASYNC, ASYNC_WITH_DEF, native_functions, only
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest_asyncio.fixture
async def site(namespace):
    async with Site(namespace) as site:
        yield site


@native_functions
async def test_json_module_of_a_socketio_manager(form, faults, site, node, namespace):
    def dumps(data):
        faults.trigger()
        return json.dumps(data)

    receiver = await site.receiver(Room, node.endpoint)
    kind = Manager if form.is_blocking else AsyncManager
    manager = kind(node.endpoint, namespace=namespace, write_only=True, json=SimpleNamespace(dumps=dumps))
    for name in faults:
        await form.check_raises(lambda name=name: manager.emit("news", name, room="lobby"))
        assert await receiver.receive() == [name]


@only(ASYNC)
async def test_mapping_in_a_channel_message(form, faults, site, node):
    class Fields(dict):
        def items(self):
            faults.trigger()
            return super().items()

    receiver = await site.receiver(Group, node.endpoint)
    sender = site.peer(Group, node.endpoint)
    for name in faults:
        await form.check_raises(lambda name=name: sender.send(Fields(name=name)))
        assert await receiver.receive() == [{"name": name}]


def acknowledgement(manager, callback) -> bytes:
    """Return what another server publishes when its client acknowledges an event that has this callback."""
    number = manager._generate_ack_id("lobby", callback)
    message = {"method": "callback", "host_id": manager.host_id, "sid": "lobby", "id": number, "args": []}
    return json.dumps(message).encode()


def count_errors(caplog) -> int:
    return sum(record.levelname == "ERROR" for record in caplog.records)


@only(ASYNC_WITH_DEF)
async def test_callback_of_an_async_socketio_server(form, faults, site, node, other, caplog):
    manager = (await site.receiver(Room, node.endpoint)).manager
    await check_callbacks(manager, faults, other, caplog)


async def test_callback_of_a_threaded_socketio_server(faults, node, namespace, other, caplog, monkeypatch):
    manager = Manager(node.endpoint, namespace=namespace)
    socketio.Server(async_mode="threading", client_manager=manager)
    host = manager._host.get()
    listener = threading.Thread(target=manager._thread, daemon=True)
    listener.start()
    await run_on_loop(host.subscribe(), background_loop())
    try:
        await check_callbacks(manager, faults, other, caplog)
    finally:
        # End the listener thread. The callback's exit makes it call _listen() again, which now returns no messages.
        monkeypatch.setattr(manager, "_listen", tuple)
        await Topic(other, "socketio").publish(acknowledgement(manager, sys.exit))
        await eventually(lambda: not listener.is_alive())
        background_loop().call_soon_threadsafe(host.unsubscribe)
        await run_on_loop(host._client.close(), background_loop())


async def check_callbacks(manager, faults, other, caplog) -> None:
    """Check that a failed callback is logged, and that the next event of the same batch arrives."""
    called = []
    for _ in faults:
        called.clear()
        callbacks = (faults.trigger, lambda: called.append(True))
        await Topic(other, "socketio").publish_many([acknowledgement(manager, each) for each in callbacks])
        await eventually(lambda: called)
        assert count_errors(caplog) == 1
