"""A read that only asks whether something exists, or how it is stored, does not download the data."""

from __future__ import annotations

import pytest

from recipes import Client, ConfigStore, Queue
from recipes.ctl.console.versions import readable_revision
from recipes.ctl.inventory.configurations import locate
from recipes.ctl.inventory.reading.names import is_unknown_queue
from tests.recipes.conftest import not_through_proxy
from tests.recipes.ctl.console.visitors import own_node
from tests.support.interceptor import intercept

__all__ = ["own_node"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

VALUE = b"a large value"


@pytest.fixture
def received(monkeypatch):
    """The responses to the unary requests of all clients."""
    responses = bytearray()

    async def record(request):
        response = await request.send()
        responses.extend(response)
        return response

    intercept(monkeypatch, None, record)
    return responses


async def test_check_of_a_queues_name_reads_one_key_and_no_value(kv, received):
    await Queue(kv, "mail").put_many([VALUE] * 3)
    received.clear()
    assert not await is_unknown_queue(kv, "mail")
    assert (received.count(b"/mail/"), VALUE in received) == (1, False)


async def test_search_for_a_readable_revision_reads_the_value_only_to_confirm_its_result(own_node, received):
    async with Client(own_node.endpoint, timeout=30) as kv:
        written = (await kv.put("k", VALUE)).revision
        others = [(await kv.put("other", "")).revision for _ in range(8)]
        await readable_revision(kv, b"k", written)
        assert VALUE not in received
        await kv.compact(others[0])
        await readable_revision(kv, b"k", written)
        assert received.count(VALUE) == 1


@not_through_proxy("does not answer progress requests")
async def test_list_of_deleted_keys_does_not_read_the_remaining_ones(kv, ann, namespace, received):
    await kv.put("kept", VALUE)
    await ann.get(f"/keys/deleted?below={namespace}")
    assert (ann.status, VALUE in received) == (200, False)


async def test_layout_is_read_from_the_newest_history_entry_alone(kv, received):
    store = ConfigStore(kv, "c")
    await store.publish({"size": 1}, why="the older entry")
    await store.publish({"size": 2}, why="the newer entry")
    received.clear()
    await locate(kv, ["c"])
    assert (b"the older entry" in received, b"the newer entry" in received) == (False, True)
