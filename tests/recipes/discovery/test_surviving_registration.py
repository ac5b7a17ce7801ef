"""A registration keeps a lease that has outlived its deadline on the server, as after a long restart."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes import Client, Lock, Registration, RegistrationState, Registry, Session
from recipes.client.transport.keepalive import LeaseKeeper
from recipes.testing import FaultProxy
from tests.recipes.discovery.interception import paused_watches, watching
from tests.recipes.leases import revoke_unannounced
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

KEY = "services/web/1"
TTL = 600


@pytest_asyncio.fixture
async def link(endpoint: str) -> AsyncIterator[FaultProxy]:
    async with FaultProxy(endpoint) as proxy:
        yield proxy


@pytest_asyncio.fixture
async def client(kv: Client, link: FaultProxy, namespace: str) -> AsyncIterator[Client]:
    async with Client(link.endpoint, namespace=namespace, timeout=SECONDS_MAX) as client:
        yield client


@pytest_asyncio.fixture(params=[None, lambda: True], ids=["unchecked", "checked"])
async def registration(client: Client, request: pytest.FixtureRequest) -> AsyncIterator[Registration]:
    """With a health check, the lease is renewed on the application's loop, and otherwise on a thread."""
    async with Registry(client).register("web", "a:1", instance_id="1", ttl=TTL, check=request.param) as opened:
        await watching(client)
        yield opened


def keeper_of(session: Session) -> LeaseKeeper | None:
    """Return what is renewing the session's lease now."""
    return session._hub()._keepers.get(session.lease_id)


async def pass_deadline(session: Session) -> None:
    """End the current attempt to renew the lease, and wait for the next."""
    await eventually(lambda: keeper_of(session))
    keeper = keeper_of(session)
    keeper.clock.acknowledged_at -= TTL
    session._hub().poke(keeper)
    await eventually(lambda: keeper_of(session) not in (None, keeper))


async def begin_outage(link: FaultProxy, registration: Registration) -> None:
    link.freeze()
    await pass_deadline(registration._session)
    assert registration.state is RegistrationState.PENDING


async def end_outage(link: FaultProxy, registration: Registration) -> None:
    link.restore()
    await registration.registered(timeout=SECONDS_MAX)


async def is_unlisted(kv: Client) -> bool:
    return await kv.get(KEY) is None


async def test_record_survives_outages_unchanged(kv: Client, link: FaultProxy, registration: Registration) -> None:
    before = await kv.get(KEY)
    for _ in range(2):
        await begin_outage(link, registration)
        await pass_deadline(registration._session)
        await end_outage(link, registration)
        assert (await kv.get(KEY)).mod_revision == before.mod_revision
    await registration.close()
    assert await is_unlisted(kv)


async def test_lease_that_has_ended_is_replaced(kv: Client, link: FaultProxy, registration: Registration) -> None:
    before = await kv.get(KEY)
    await begin_outage(link, registration)
    await revoke_unannounced(kv, before.lease_id)
    await end_outage(link, registration)
    assert (await kv.get(KEY)).lease_id != before.lease_id


async def test_update_during_the_outage_leaves_no_gap(kv: Client, link: FaultProxy, registration: Registration) -> None:
    before = await kv.get(KEY)
    await begin_outage(link, registration)
    with pytest.raises(TimeoutError):
        await registration.update(version="2", timeout=0.01)
    await end_outage(link, registration)
    after = await kv.get(KEY)
    assert (after.json()["version"], after.create_revision) == ("2", before.create_revision)


async def test_older_record_from_a_backup_is_rewritten(
    kv: Client, client: Client, link: FaultProxy, registration: Registration
) -> None:
    before = await kv.get(KEY)
    with paused_watches(client):
        await begin_outage(link, registration)
        await kv.put(KEY, {"address": "old:1"}, lease=before.lease_id)
        await end_outage(link, registration)
        assert (await kv.get(KEY)).value == before.value


async def test_close_during_the_outage_revokes_the_lease(
    kv: Client, link: FaultProxy, registration: Registration
) -> None:
    session = registration._session
    await begin_outage(link, registration)
    await registration.close()
    await eventually(lambda: keeper_of(session) is None)
    link.restore()
    await eventually(lambda: is_unlisted(kv))


async def test_instance_that_became_unhealthy_is_withdrawn(kv: Client, client: Client, link: FaultProxy) -> None:
    is_healthy = True
    options = {"instance_id": "1", "ttl": TTL, "check_interval": 0.01, "check_timeout": SECONDS_MAX}
    async with Registry(client).register("web", "a:1", check=lambda: is_healthy, **options) as registration:
        await begin_outage(link, registration)
        is_healthy = False
        await eventually(lambda: not registration.healthy)
        link.restore()
        await eventually(lambda: is_unlisted(kv))


async def test_lock_on_the_session_is_free_after_the_deadline(
    kv: Client, client: Client, registration: Registration
) -> None:
    session = registration.session
    await Lock(client, "report", session=session).acquire()
    await kv.put("attached", "", lease=session.lease_id)
    session._clock.acknowledged_at -= TTL
    session.probe()
    await registration.registered(timeout=SECONDS_MAX)
    assert (await kv.get(KEY)).lease_id != session.lease_id
    async with Lock(kv, "report"):
        assert await kv.get("attached") is None
