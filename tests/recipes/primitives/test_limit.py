"""``Limit`` and ``svc.limit``."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio

from recipes import Client, ClientError, Limit, sync
from recipes.client.transport.channel import Channel
from recipes.ctl.inventory.reading.key_classifier import role_of
from recipes.primitives.rate_limiter import limit as limit_module
from recipes.primitives.rate_limiter import windows
from tests.recipes.conftest import Connect
from tests.recipes.leases import revoke_unannounced
from tests.recipes.unreliable import Deliver, lose_response
from tests.support.processes import refusing_port

DAY = 86_400


@pytest_asyncio.fixture
async def kv(connect: Connect) -> AsyncIterator[Client]:
    """A client whose leases may stay."""
    yield await connect()


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The time of the limits, which stands at the start of a period until a test changes ``clock.now``."""
    fake = SimpleNamespace(now=time.time() // DAY * DAY, time=lambda: fake.now)

    async def servers_now(client: Client, seconds: float) -> float:
        return fake.now

    monkeypatch.setattr(limit_module, "time", fake)
    monkeypatch.setattr(limit_module, "servers_now", servers_now)
    return fake


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch, namespace: str) -> list[bytes]:
    """The path of each request for keys of this test."""
    paths: list[bytes] = []
    original = Channel.unary

    async def unary(self: Channel, path: bytes, message: bytes, *args: Any, **options: Any) -> bytes:
        if namespace.encode() in message:
            paths.append(path)
        return await original(self, path, message, *args, **options)

    monkeypatch.setattr(Channel, "unary", unary)
    return paths


async def allowed(limit: Limit, key: str, calls: int) -> int:
    return sum([await limit.allow(key) for _ in range(calls)])


@pytest.mark.asyncio
@pytest.mark.parametrize("calls", [1, 7])
async def test_rate_limit_allows_exactly_its_quota_per_key_across_concurrent_clients(
    connect: Connect, calls: int
) -> None:
    limits = [Limit(await connect(), "login", calls, per=DAY) for _ in range(3)]
    for key in ("ada", "\ud800", ""):
        assert sum(await asyncio.gather(*(limit.allow(key) for limit in limits * 5))) == calls


@pytest.mark.asyncio
async def test_rate_limit_window_starts_at_the_first_call_for_a_key(kv: Client, clock: SimpleNamespace) -> None:
    limit = Limit(kv, "login", 3, per=DAY)
    clock.now += DAY - 1
    assert await limit.allow("ada")
    clock.now += DAY - 1
    assert await allowed(limit, "ada", 5) == 2
    clock.now += 2
    assert await allowed(limit, "ada", 5) == 3


@pytest.mark.asyncio
async def test_rate_limits_with_the_same_name_share_counts_only_if_their_periods_are_equal(
    kv: Client, clock: SimpleNamespace
) -> None:
    hourly = Limit(kv, "login", 2, per=DAY / 24)
    daily = Limit(kv, "login", 3, per=DAY)
    calls = 0
    for _ in range(5):
        calls += await hourly.allow("ada") and await daily.allow("ada")
        clock.now += DAY / 12
    assert calls == 3
    assert await allowed(Limit(kv, "login", 4, per=DAY), "ada", 4) == 1


@pytest.mark.asyncio
async def test_rate_limit_costs_one_request_per_allowed_call_and_caches_rejections(
    connect: Connect, requests: list[bytes]
) -> None:
    one, two = [Limit(await connect(), "login", 4, per=DAY) for _ in range(2)]
    for limit in (one, two):
        await limit.allow("connects")
    requests.clear()
    assert [await limit.allow("ada") for limit in (one, two, one, two)] == [True] * 4
    assert await allowed(one, "ada", 100) == 0
    assert len(requests) == 4 + 1


@pytest.mark.asyncio
async def test_rate_limit_stores_caller_keys_only_hashed_and_with_an_expiry(kv: Client) -> None:
    limit = Limit(kv, "login", 3, per=DAY)
    await allowed(limit, "ada@example.com", 3)
    items = await kv.range("", prefix=True)
    assert len(items) == 3
    for item in items:
        assert b"example" not in item.raw_key + item.value
        assert role_of(item.key) is None, "tools must not take it for a lock"
        assert DAY - 600 < await kv.lease_ttl(item.lease_id) < DAY * 1.11
    for lease in {item.lease_id for item in items}:
        await revoke_unannounced(kv, lease)
    assert await allowed(limit, "ada@example.com", 4) == 3


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("before", "is_delivered", "between"), [(0, True, 2), (1, False, 0), (1, True, 0), (1, True, 2)]
)
async def test_rate_limit_counts_a_call_once_despite_a_lost_response(
    kv: Client, monkeypatch: pytest.MonkeyPatch, before: int, is_delivered: bool, between: int
) -> None:
    limit = Limit(kv, "login", 5, per=DAY)
    await allowed(limit, "ada", before)

    async def meanwhile(deliver: Deliver) -> None:
        if is_delivered:
            await deliver()
        await allowed(limit, "ada", between)

    lost = lose_response(monkeypatch, b".first", meanwhile)
    assert await limit.allow("ada")
    assert lost
    assert await allowed(limit, "ada", 5) == 5 - before - between - 1


@pytest.mark.asyncio
async def test_rate_limit_bounds_storage_under_a_flood_of_distinct_keys_without_resetting_counts(
    kv: Client, monkeypatch: pytest.MonkeyPatch, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limit_module, "windows_max", lambda quota: 5)
    monkeypatch.setattr(windows, "SHARED_WINDOWS", 1)
    limit = Limit(kv, "login", 3, per=DAY)
    assert await limit.allow("ada")
    clock.now += DAY / 2
    assert sum([await limit.allow(number) for number in range(30)]) == 4 + 3
    assert (await kv.range("", prefix=True)).count == 5 + 2 + 1
    assert await allowed(limit, "ada", 5) == 2
    assert caplog.text.count("limit 'login' has seen more than 5 keys") == 1

    # In the next period the key could get its own window, but its earlier call still counts in the shared one.
    clock.now += DAY * 0.75
    assert not await Limit(kv, "login", 3, per=DAY).allow(4)
    clock.now += DAY / 2
    assert await allowed(limit, "4", 5) == 3


@pytest.mark.asyncio
async def test_rate_limit_raises_allows_or_rejects_as_configured_while_the_cluster_is_unreachable(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Client(f"127.0.0.1:{refusing_port()}") as kv:
        with pytest.raises(ClientError):
            await Limit(kv, "login", 1, per=DAY, timeout=0.05).allow("ada")
        assert await allowed(Limit(kv, "open", 1, per=DAY, timeout=0.05, on_outage="allow"), "ada", 2) == 2
        assert not await Limit(kv, "closed", 1, per=DAY, timeout=0.05, on_outage="reject").allow("ada")
    assert caplog.text.count("limit 'open' cannot count calls, so it allows them") == 1


def test_service_limit_caches_rejections_across_calls(endpoint: str, namespace: str, requests: list[bytes]) -> None:
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    with svc.client:
        assert [svc.limit("login", 2, per=DAY, timeout=30).allow(7) for _ in range(3)] == [True, True, False]
        requests.clear()
        assert not svc.limit("login", 2, per=DAY, timeout=30).allow("7")
        assert not requests


def test_service_rate_limit_rejects_invalid_arguments() -> None:
    svc = sync.Service("shop")
    with pytest.raises(ValueError, match="calls=0"):
        svc.limit("login", 0, per=60)
    with pytest.raises(TypeError, match="per='1m': expected seconds"):
        svc.limit("login", 5, per="1m")
    with pytest.raises(ValueError, match="on_outage='open'"):
        svc.limit("login", 5, per=60, on_outage="open")
    with pytest.raises(TypeError, match="not NoneType"):
        svc.limit("login", 5, per=60).allow(None)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_sharing", [False, True])
@pytest.mark.parametrize("is_reset", [False, True])
async def test_rate_limit_ignores_a_request_that_arrives_after_its_retry(
    kv: Client, monkeypatch: pytest.MonkeyPatch, is_sharing: bool, is_reset: bool
) -> None:
    limit = Limit(kv, "login", 3, per=DAY)
    if is_sharing:
        monkeypatch.setattr(limit_module, "windows_max", lambda quota: 1)
        monkeypatch.setattr(windows, "SHARED_WINDOWS", 1)
        assert await limit.allow("first")
    lost = lose_response(monkeypatch, b"shared.0.later" if is_sharing else b".later", lambda _: asyncio.sleep(0))
    assert await limit.allow("ada")
    for item in await kv.range("", prefix=True):
        # Without this key, the late request could open a new window.
        if is_reset and item.key.endswith(".first"):
            await kv.delete(item.key)
    await lost[0]()
    assert await allowed(limit, "ada", 5) == (3 if is_reset else 2)
