"""The member in use stops responding, but its connections stay open."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

import pytest
import pytest_asyncio

from kvserver.wire import frames
from recipes import Cache, Client, LeaseNotFoundError, Lock, Queue, Session, Topic
from recipes._core.mirror import prefix_mirror
from recipes.client.lease_clock import now
from recipes.client.retry import AttemptTimeout
from recipes.client.transport import channel, connection_pool, health_check
from recipes.testing import FaultProxy
from tests.recipes.conftest import not_through_proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, not_through_proxy("keeps its own connections to the server")]

NEVER = 600
"""A timeout that no test may wait for."""

SECONDS = 30


@dataclass
class Members:
    """A client of two members, which uses the first."""

    client: Client
    used: FaultProxy
    other: FaultProxy


@pytest_asyncio.fixture
async def members(endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Members]:
    monkeypatch.setattr(connection_pool, "PING_TIMEOUT_SECONDS_WITH_OTHERS", NEVER)
    async with (
        FaultProxy(endpoint) as used,
        FaultProxy(endpoint) as other,
        Client([used.endpoint, other.endpoint], namespace=namespace, timeout=NEVER) as client,
    ):
        other.cut()
        await client.get("connect")
        other.restore()
        yield Members(client, used, other)
        used.cut()


def silence(members: Members, monkeypatch: pytest.MonkeyPatch, fault: Callable[[FaultProxy], None]) -> None:
    """Begin the fault, and only then speed up the health check, which a busy machine could otherwise trigger."""
    fault(members.used)
    monkeypatch.setattr(health_check, "CHECK_SECONDS", 0.1)
    calls = members.client._core.channel
    calls._health_check.follow(calls.open_connection)


lost_request_or_response = pytest.mark.parametrize("fault", [FaultProxy.freeze, FaultProxy.hold_answers])


@lost_request_or_response
async def test_publish_is_resent_at_failover_and_stored_once(members: Members, kv: Client, monkeypatch, fault) -> None:
    topic = Topic(members.client, "orders")
    await topic.publish("first")
    silence(members, monkeypatch, fault)
    async with asyncio.timeout(SECONDS):
        await topic.publish("second")
    values = [item.value for item in await kv.range("", prefix=True)]
    assert sum(b"second" in value for value in values) == 1


@lost_request_or_response
async def test_enqueue_is_resent_at_failover_and_stored_once(members: Members, kv: Client, monkeypatch, fault) -> None:
    queue = Queue(members.client, "jobs")
    await queue.put("first")
    silence(members, monkeypatch, fault)
    async with asyncio.timeout(SECONDS):
        await queue.put("second")
    assert [item.value for item in await kv.range("", prefix=True)].count(b"second") == 1


async def open_session(client: Client) -> None:
    async with Session(client, ttl=NEVER):
        pass


async def lock_and_unlock(client: Client) -> None:
    async with Lock(client, "lock", ttl=NEVER):
        assert len(await client.range("lock/", prefix=True)) == 1


async def try_lock_and_unlock(client: Client) -> None:
    lock = Lock(client, "lock", ttl=NEVER)
    held = await lock.try_acquire()
    assert [item.create_revision for item in await client.range("lock/", prefix=True)] == [held.fencing_token]
    await lock.release()


@lost_request_or_response
@pytest.mark.parametrize("request_", [open_session, lock_and_unlock, try_lock_and_unlock])
async def test_lease_and_lock_requests_are_resent_at_failover(
    members: Members, monkeypatch, fault, request_: Callable[[Client], Awaitable[None]]
) -> None:
    # A lock keeps its lease for reuse, so after this first request the next one starts with a txn, not a grant.
    await request_(members.client)
    silence(members, monkeypatch, fault)
    async with asyncio.timeout(SECONDS):
        await request_(members.client)


async def test_lost_attempt_cannot_take_a_lock_after_try_acquire_has_failed(
    members: Members, kv: Client, monkeypatch
) -> None:
    # The released lock leaves its lease for the next attempt.
    async with Lock(members.client, "lock", ttl=NEVER):
        (spare,) = [key.lease_id for key in await kv.range("lock/", prefix=True)]
    async with asyncio.timeout(SECONDS), Lock(kv, "lock"):
        silence(members, monkeypatch, FaultProxy.freeze)
        assert await Lock(members.client, "lock", ttl=NEVER).try_acquire() is None
    with pytest.raises(LeaseNotFoundError):
        await kv.lease_ttl(spare)


async def test_lock_release_is_resent_at_failover(members: Members, kv: Client, monkeypatch) -> None:
    async with asyncio.timeout(SECONDS), Lock(members.client, "lock", ttl=NEVER):
        silence(members, monkeypatch, FaultProxy.freeze)
    assert not await kv.range("lock/", prefix=True)


async def test_lock_waiter_leaves_a_silent_member_without_a_periodic_ping(
    members: Members, kv: Client, monkeypatch
) -> None:
    calls = members.client._core.channel
    calls.open_connection._keepalive_seconds = NEVER
    async with Lock(kv, "lock"):
        waiting = asyncio.ensure_future(lock_and_unlock(members.client))
        await eventually(lambda: sum(each.created for each in members.client._core.watches._subscriptions) == 2)
        silence(members, monkeypatch, FaultProxy.freeze)
        # Make the health check believe that the earlier responses have arrived since its last run.
        calls._health_check._bytes_received = 0
    async with asyncio.timeout(SECONDS):
        await waiting


async def test_plain_and_large_writes_keep_waiting_for_the_member_after_a_failover(
    members: Members, monkeypatch
) -> None:
    client = members.client
    monkeypatch.setattr(health_check, "SLOW_LINK_BYTES_PER_SECOND", 1000)
    silence(members, monkeypatch, FaultProxy.hold_answers)
    plain = asyncio.ensure_future(client.put("plain", ""))
    large = asyncio.ensure_future(client.put("large", bytes(100_000), timeout=AttemptTimeout(NEVER)))
    async with asyncio.timeout(SECONDS):
        assert await client.put("after the failover", "", ttl=NEVER, if_absent=True)
        await open_session(client)
        members.used.restore()
        await asyncio.gather(plain, large)


@pytest.fixture
def quick_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_pool, "PING_SECONDS", 0.2)
    monkeypatch.setattr(connection_pool, "PING_TIMEOUT_SECONDS", NEVER)
    monkeypatch.setattr(channel, "SILENCE_SECONDS", 0.2)


@pytest.mark.usefixtures("quick_pings")
async def test_pure_reader_moves_to_another_member(members: Members, kv: Client) -> None:
    async with Cache(members.client, "flags") as flags:
        members.used.freeze()
        await kv.put("flags/payments", "off")
        await eventually(lambda: len(flags) == 1)


@pytest.mark.usefixtures("quick_pings")
async def test_view_of_a_silent_server_is_stale_since_its_last_response_and_then_a_problem(
    endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "STALE_PROBLEM_SECONDS", 0.1)
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as client,
        Cache(client, "flags") as flags,
    ):

        def problems() -> list[str]:
            return [report.problem.kind for report in client._problems.current(now())]

        await eventually(lambda: flags._mirror._subscription.created)
        proxy.freeze()
        await eventually(lambda: flags.stale_seconds)
        # The staleness includes the ping interval and most of the ping timeout.
        assert flags.stale_seconds >= 0.3
        await eventually(lambda: problems() == ["view_stale"])
        proxy.restore()
        await eventually(lambda: not flags.stale_seconds)
        assert problems() == []


async def test_blocked_event_loop_does_not_blame_the_server(kv: Client) -> None:
    await kv.get("connect")
    connection = kv._core.channel.open_connection
    suspects: list[object] = []
    connection.on_silence(0, suspects.append)
    assert connection.probe()
    time.sleep(0.01)  # noqa: ASYNC251
    connection._notice_silence()
    assert not suspects
    connection._notice_silence()
    assert suspects == [connection]


async def test_ping_interval_doubles_after_too_many_pings(kv: Client, caplog: pytest.LogCaptureFixture) -> None:
    await kv.get("connect")
    rejected = kv._core.channel.open_connection
    rejected.data_received(frames.goaway(0, frames.ErrorCode.ENHANCE_YOUR_CALM, b"too_many_pings"))
    await eventually(lambda: "rejected pings" in caplog.text)
    await kv.get("connect")
    assert kv._core.channel.open_connection.options.keepalive_seconds == 2 * rejected.options.keepalive_seconds
