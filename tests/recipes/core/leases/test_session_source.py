"""The shared session on its own; tests/recipes/service/test_session_share.py tests it under a service."""

import asyncio

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError
from recipes._core.leases.session_share import SessionShare
from recipes._core.leases.session_source import JOIN_REQUESTS, SharedSession
from recipes.client.pacer import PROMPT_ALLOWANCE, Pacer
from recipes.testing import FaultProxy
from tests.support.interceptor import Requests
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


async def test_shared_session_throttles_new_users_to_a_few_per_server_round_trip(kv, endpoint, namespace):
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=60) as client:
        shared = SharedSession(client, 600)
        await shared.live()
        proxy.cut()
        opening = [asyncio.create_task(shared.share(f"{number}/").live()) for number in range(10)]
        await eventually(lambda: any(task.done() for task in opening))
        assert sum(task.done() for task in opening) == PROMPT_ALLOWANCE / JOIN_REQUESTS
        proxy.restore()
        assert len({share.lease_id for share in await asyncio.gather(*opening)}) == 1
        await shared.close()


async def test_cron_claim_does_not_wait_for_the_handlers_that_join(kv: Client, monkeypatch):
    monkeypatch.setattr(Pacer, "admit", lambda *_: asyncio.Future())
    shared = SharedSession(kv, 600)
    joining = asyncio.create_task(shared.share("mail/").live())
    async with asyncio.timeout(60):
        await shared.share().live()
    assert joining.cancel()
    await shared.close()


@pytest.mark.parametrize("is_slow", [False, True])
async def test_handlers_join_a_slow_cluster_in_random_order(kv: Client, monkeypatch, is_slow: bool):
    monkeypatch.setattr(Pacer, "is_slow", is_slow)
    shared = SharedSession(kv, 600)
    order = []

    async def join(number: int) -> None:
        await shared.share(f"{number}/").live()
        order.append(number)

    await asyncio.gather(*map(join, range(20)))
    await shared.close()
    assert sorted(order) == list(range(20))
    assert (order == sorted(order)) != is_slow


async def test_first_handler_waits_for_a_probe_after_the_lease_was_lost(kv: Client, monkeypatch):
    shared = SharedSession(kv, 600)
    await (await shared.live()).close()
    requests = Requests(kv, monkeypatch)
    await shared.share("mail/").live()
    assert requests.sent == ["LeaseGrant", "LeaseTimeToLive"]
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
    # Wait for the check that the recovery starts, which finds the new lease healthy.
    await eventually(lambda: shared._check is not None and shared._check.done())
    may_move.set()
    is_retried, _ = await asyncio.gather(recovering, replacing)
    await shared.close()
    assert is_retried


async def test_shared_session_counts_as_opened_from_its_first_lease_on(kv: Client):
    shared = SharedSession(kv, 600)
    assert not shared.was_opened
    await (await shared.live()).close()
    assert shared.was_opened
    await shared.close()
