"""The shared session on its own; tests/recipes/service/test_session_share.py tests it under a service."""

import asyncio

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError
from recipes._core.session_share import SessionShare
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


async def test_denied_request_is_retried_if_it_fails_while_the_shares_move_to_a_new_lease(kv: Client, monkeypatch):
    denied = ClientError(Code.PERMISSION_DENIED, "etcdserver: permission denied")
    is_moving, may_move, move_keys = asyncio.Event(), asyncio.Event(), SessionShare.move_keys

    async def move_later(share):
        is_moving.set()
        await may_move.wait()
        await move_keys(share)

    monkeypatch.setattr(SessionShare, "move_keys", move_later)
    shared = SharedSession(kv, 600)
    source = shared.share("mail/")
    await source.live()
    replacing = asyncio.create_task(shared._replace(shared.current, denied))
    await is_moving.wait()
    recovering = asyncio.create_task(source.recover(denied))
    await eventually(lambda: shared._check is not None and shared._check.done())  # it finds the new lease healthy
    may_move.set()
    is_retried, _ = await asyncio.gather(recovering, replacing)
    await shared.close()
    assert is_retried
