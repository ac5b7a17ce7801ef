"""A publish of settings to a server that is already stalled does not go live when the server recovers."""

from __future__ import annotations

import pytest

from recipes import Client, ClientError, ConfigStore, OutcomeUnknownError
from recipes.testing import EmbeddedNode, FaultProxy
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def test_publish_to_a_stalled_server_writes_nothing(node: EmbeddedNode) -> None:
    async with FaultProxy(node.endpoint) as proxy, Client(proxy.endpoint, timeout=SECONDS_MAX) as kv:
        store = ConfigStore(kv, "settings")
        await store.publish({"level": 0})
        version = await store.publish({"level": 1})
        proxy.freeze()
        with pytest.raises(ClientError) as failure:
            await store.publish({"level": 2}, timeout=0.2)
        proxy.restore()
        assert not isinstance(failure.value, OutcomeUnknownError)
        # The server applies this write after any that was sent during the stall.
        await kv.put("later", "")
        assert (await store.current()).version == version
