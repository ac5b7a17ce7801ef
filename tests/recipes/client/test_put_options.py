"""``put(ttl=, if_absent=)``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest
import pytest_asyncio
from hypothesis import given
from hypothesis import strategies as st

from recipes import Client, ClientError, OutcomeUnknownError, sync
from recipes.client.lease_clock import now
from recipes.client.put_options import rounded_ttl
from recipes.errors import is_outage
from tests.recipes.conftest import Connect
from tests.recipes.unreliable import Deliver, lose_response
from tests.support.processes import refusing_port
from tests.support.waiting import eventually

HOUR = 3600


@pytest_asyncio.fixture
async def kv(connect: Connect) -> AsyncIterator[Client]:
    """A client whose leases may stay."""
    yield await connect()


@given(st.floats(0.001, 10**8))
def test_put_ttl_is_rounded_up_by_at_most_a_second_and_a_few_percent(seconds: float) -> None:
    assert seconds <= rounded_ttl(seconds) <= (seconds + 1) * 1.032


@pytest.mark.asyncio
async def test_put_with_ttl_shares_leases_across_clients_and_similar_ttls(kv: Client, connect: Connect) -> None:
    clients = [kv, await connect()]
    await asyncio.gather(*(clients[n % 2].put(f"k{n}", "v", ttl=HOUR + n % 40) for n in range(100)))
    leases = {item.lease_id for item in await kv.range("k", prefix=True)}
    # Keys that expire in the same time slot share a lease, and the puts may span two slots.
    assert len(leases) <= 2
    for lease in leases:
        assert HOUR < await kv.lease_ttl(lease) <= HOUR * 1.15


@pytest.mark.asyncio
@pytest.mark.slow
async def test_put_with_ttl_expires_the_key_but_never_early(kv: Client) -> None:
    async def lifetime(number: int) -> float:
        # Stagger the puts, so that they use the shared lease at different points of its life.
        await asyncio.sleep(number * 0.3)
        began = now()
        await kv.put(f"k{number}", "v", ttl=1.5, if_absent=number % 2 == 0)

        async def is_gone() -> bool:
            return await kv.get(f"k{number}") is None

        await eventually(is_gone)
        return now() - began

    assert min(await asyncio.gather(*map(lifetime, range(4)))) >= 1.5


@pytest.mark.asyncio
@pytest.mark.parametrize("ttl", [None, HOUR])
async def test_exactly_one_concurrent_put_if_absent_wins(kv: Client, connect: Connect, ttl: int | None) -> None:
    clients = [kv, await connect()] * 5
    results = await asyncio.gather(*(one.put("k", str(n), ttl=ttl, if_absent=True) for n, one in enumerate(clients)))
    [(winner, result)] = [(n, result) for n, result in enumerate(results) if result is not None]
    item = await kv.get("k")
    assert (item.text, item.mod_revision, bool(item.lease_id)) == (str(winner), result.revision, bool(ttl))


@pytest.mark.asyncio
@pytest.mark.parametrize("if_absent", [False, True])
async def test_put_with_ttl_replaces_a_revoked_shared_lease(kv: Client, if_absent: bool) -> None:
    await kv.put("k", "1", ttl=HOUR, if_absent=if_absent)
    await kv.revoke_lease((await kv.get("k")).lease_id)
    assert await kv.put("k", "2", ttl=HOUR, if_absent=if_absent)
    assert await kv.lease_ttl((await kv.get("k")).lease_id) > HOUR


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("steps", "is_created"),
    [("", True), ("deliver", True), ("deliver overwrite", True), ("compete", False), ("compete deliver", False)],
)
async def test_put_if_absent_recognizes_its_own_write_after_a_lost_response(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch, steps: str, is_created: bool
) -> None:
    other = await connect()

    async def meanwhile(deliver: Deliver) -> None:
        actions = {
            "deliver": deliver,
            "overwrite": lambda: other.put("seen", "changed"),
            "compete": lambda: other.put("seen", "1", ttl=HOUR, if_absent=True),
        }
        for step in steps.split():
            await actions[step]()

    lost = lose_response(monkeypatch, b"seen", meanwhile)
    result = await kv.put("seen", "1", ttl=HOUR, if_absent=True)
    assert lost
    assert (result and result.revision) == ((await kv.get("seen")).create_revision if is_created else None)


@pytest.mark.asyncio
async def test_put_if_absent_retry_does_not_claim_the_write_of_another_call(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await kv.put("earlier", "1", ttl=HOUR, if_absent=True)
    lose_response(monkeypatch, b"earlier", lambda deliver: deliver())
    assert await kv.put("earlier", "1", ttl=HOUR, if_absent=True) is None

    lose_response(monkeypatch, b"together", lambda _: kv.get("round trip"))
    results = await asyncio.gather(*(kv.put("together", "1", ttl=HOUR, if_absent=True) for _ in range(2)))
    assert sum(map(bool, results)) == 1


@pytest.mark.asyncio
async def test_put_if_absent_retry_does_not_claim_the_write_of_a_cancelled_call(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cancel(deliver: Deliver) -> None:
        await deliver()
        raise asyncio.CancelledError

    lose_response(monkeypatch, b"seen", cancel)
    with pytest.raises(asyncio.CancelledError):
        await kv.put("seen", "1", ttl=HOUR, if_absent=True)
    lose_response(monkeypatch, b"seen", lambda deliver: deliver())
    assert await kv.put("seen", "1", ttl=HOUR, if_absent=True) is None


@pytest.mark.asyncio
@pytest.mark.parametrize("ttl", [None, HOUR])
@pytest.mark.parametrize("exists", [False, True])
async def test_late_first_attempt_of_put_if_absent_does_not_create_a_deleted_key(
    kv: Client, monkeypatch: pytest.MonkeyPatch, exists: bool, ttl: int | None
) -> None:
    if exists:
        await kv.put("seen", "other")
    lost = lose_response(monkeypatch, b"seen", lambda _: asyncio.sleep(0))
    assert (await kv.put("seen", "1", ttl=ttl, if_absent=True) is None) is exists
    await kv.delete("seen")
    await lost[0]()
    assert not list(await kv.range("", prefix=True))


@pytest.mark.asyncio
async def test_put_if_absent_after_a_lost_response_raises_outcome_unknown_only_if_the_value_matches(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose_response(monkeypatch, b"seen", lambda deliver: deliver())
    with pytest.raises(OutcomeUnknownError, match="another client may have put it"):
        await kv.put("seen", "1", if_absent=True)
    lose_response(monkeypatch, b"seen", lambda deliver: deliver())
    assert await kv.put("seen", "2", if_absent=True) is None


@pytest.mark.asyncio
async def test_put_with_ttl_to_an_unreachable_server_raises_an_outage_error_not_outcome_unknown() -> None:
    async with Client(f"127.0.0.1:{refusing_port()}", timeout=0.1) as kv:
        puts = [kv.put("k", "v", ttl=HOUR, if_absent=n % 2 == 0) for n in range(6)]
        for error in await asyncio.gather(*puts, return_exceptions=True):
            assert isinstance(error, ClientError)
            assert is_outage(error)
            assert not isinstance(error, OutcomeUnknownError)


def test_blocking_client_put_supports_ttl_and_if_absent(endpoint: str, namespace: str) -> None:
    with sync.Client(endpoint, namespace=namespace, timeout=30) as kv:
        assert kv.put("k", {"a": 1}, ttl=timedelta(hours=1), if_absent=True)
        assert kv.put("k", "2", ttl=HOUR, if_absent=True) is None
        assert kv.put("k", "3", ttl=HOUR, previous=True).previous.json() == {"a": 1}
        with pytest.raises(ValueError, match="either ttl or lease"):
            kv.put("k", "v", ttl=1, lease=7)
        with pytest.raises(ValueError, match="ttl=0: expected seconds above 0"):
            kv.put("k", "v", ttl=0)
