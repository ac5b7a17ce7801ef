"""The shared session on its own; tests/recipes/service/test_session_share.py tests it under a service."""

import asyncio

import pytest

from recipes import Client
from recipes._core.session_source import SHARES_PER_ROUND_TRIP, SharedSession
from recipes.testing import FaultProxy
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


async def test_shared_session_throttles_new_users_to_a_few_per_server_round_trip(kv, endpoint, namespace):
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=60) as client:
        shared = SharedSession(client, 600)
        await shared.live()
        proxy.cut()
        opening = [asyncio.create_task(shared.share(f"{number}/").live()) for number in range(10)]
        await eventually(lambda: any(task.done() for task in opening))
        assert sum(task.done() for task in opening) == SHARES_PER_ROUND_TRIP
        proxy.restore()
        assert len({share.lease_id for share in await asyncio.gather(*opening)}) == 1
        await shared.close()
