"""The Socket.IO managers and the channel layer: a failed send raises, and the next message arrives."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
import pytest_asyncio

from recipes.integrations.socketio import AsyncManager, Manager
from tests.recipes.fanout.sites import Group, Room, Site
from tests.recipes.odd_failures.forms import ASYNC, native_functions, only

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
