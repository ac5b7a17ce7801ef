"""How the owner of a leased key learns that the key is gone."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import Client, ClientError, Session
from recipes._core import rejected_watch
from recipes._core.leases import leased_key
from recipes._core.leases.leased_key import LeasedKey
from recipes.client.tracked_lease_id import PendingPuts, TrackedLeaseId
from recipes.client.txn import Put
from recipes.errors import CompactedError, UnavailableError
from recipes.testing import EmbeddedNode, FaultProxy, compact
from tests.recipes.conftest import Connect
from tests.recipes.discovery.interception import fail_watches, paused_watches, round_trips, tasks_in, watches, watching
from tests.support.clock import Clock
from tests.support.interceptor import Requests
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


class OwnedKey(LeasedKey):
    """A minimal recipe, which counts the calls of its deletion callback."""

    def __init__(self, client: Client, session: Session) -> None:
        super().__init__(client, b"owners/", session, "value", ".suffix")
        self.client = client
        self.session = session
        self.deletions = 0
        self.on_deleted(self.count_deletion)

    def count_deletion(self) -> None:
        self.deletions += 1

    async def create(self) -> None:
        response = await self.client.rpc.kv.txn(self._with_put(self._if_unchanged()))
        assert response.succeeded
        self.token = response.header.revision

    def follow(self, **options: bool) -> None:
        self._follow(self.token, **options)


@pytest.fixture
def timers(monkeypatch: pytest.MonkeyPatch) -> Clock:
    timers = Clock()
    monkeypatch.setattr(leased_key, "start_later", timers.call_later)
    monkeypatch.setattr(leased_key, "start_on_shared_timer", timers.call_later)
    return timers


@pytest_asyncio.fixture
async def key(kv: Client, connect: Connect, timers: Clock) -> AsyncIterator[OwnedKey]:
    client = await connect()
    async with Session(kv, ttl=600) as session:
        key = OwnedKey(client, session)
        await key.create()
        yield key
        key.stop_following()


@pytest.fixture
def requests(key: OwnedKey, monkeypatch: pytest.MonkeyPatch) -> Requests:
    return Requests(key.client, monkeypatch)


@pytest_asyncio.fixture
async def watched(key: OwnedKey, timers: Clock, requests: Requests) -> OwnedKey:
    key.follow()
    timers.advance(1)
    await watching(key.client)
    return key


async def test_key_is_named_after_its_lease_and_attached_to_it(kv: Client, key: OwnedKey) -> None:
    (item,) = await kv.range("owners/", prefix=True)
    assert re.fullmatch(rf"owners/{key.session.lease_id:x}-[0-9a-f]{{12}}\.suffix", item.key)
    assert (item.text, item.lease_id) == ("value", key.session.lease_id)
    assert OwnedKey(key.client, key.session).key != key.key


async def test_key_under_a_shared_lease_is_noted_as_one_of_its_user(
    key: OwnedKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    attached: list[bytes] = []
    shared = TrackedLeaseId(7, lambda full_key: attached.append(full_key) or 7, PendingPuts())
    monkeypatch.setattr(key.session, "_unnamed_lease_id", lambda: shared)
    other = OwnedKey(key.client, key.session)
    assert attached == [key.client.namespace + other.key]


async def test_guard_fails_once_the_key_was_deleted_even_if_it_exists_again(kv: Client, key: OwnedKey) -> None:
    assert await kv.txn(when=[key.guard()], then=[Put("protected", "1")])
    await kv.delete(key.key)
    await kv.put(key.key, "")
    assert not await kv.txn(when=[key.guard()], then=[Put("protected", "2")])


async def test_deletion_before_the_watch_starts_is_reported_once(kv: Client, key: OwnedKey, timers: Clock) -> None:
    key.follow()
    await kv.delete(key.key)
    timers.advance(1)
    await eventually(lambda: key.deleted)
    assert not watches(key.client)
    await key.confirm()
    assert key.deletions == 1
    key.on_deleted(key.count_deletion)
    assert key.deletions == 2


async def test_put_and_earlier_deletion_are_not_reported(kv: Client, key: OwnedKey, timers: Clock) -> None:
    await kv.delete(key.key)
    key.token = 0
    await key.create()
    key.follow()
    timers.advance(1)
    await watching(key.client)
    await kv.put(key.key, "other")
    async with key.client.watch(key.key, start_revision=key.token + 1) as later:
        await anext(later)
    await round_trips(key.client)
    assert not key.deleted


@pytest.mark.parametrize(
    ("roles", "seconds"),
    [(["holder"], 0.05), (["waiter"], 0.25), (["waiter", "holder"], 0.05), (["waiter", "waiter"], 0.25)],
    ids=str,
)
async def test_holder_starts_its_one_watch_sooner_than_a_waiter(
    key: OwnedKey, timers: Clock, roles: list[str], seconds: float
) -> None:
    for role in roles:
        key.follow(**({"is_waiting": True} if role == "waiter" else {}))
    timers.advance(seconds / 2)
    key.follow(is_waiting=True)
    assert not watches(key.client)
    timers.advance(seconds / 2)
    (watch,) = watches(key.client)
    key.follow()
    timers.advance(1)
    assert watches(key.client) == [watch]


@pytest.mark.parametrize("reason", ["stopped", "deleted", "client closed"])
async def test_watch_does_not_start_if_it_has_become_pointless(
    kv: Client, key: OwnedKey, timers: Clock, reason: str
) -> None:
    key.follow()
    if reason == "stopped":
        key.stop_following()
    elif reason == "deleted":
        await kv.delete(key.key)
        await key.confirm()
    else:
        await key.client.close()
    timers.advance(1)
    assert not watches(key.client)


async def test_stop_following_ends_the_watch_and_drops_the_callback(
    kv: Client, watched: OwnedKey, timers: Clock
) -> None:
    watched.stop_following()
    assert not watches(watched.client)
    watched.follow(is_waiting=True)
    watched.follow()
    timers.advance(0.05)
    assert watches(watched.client)
    await kv.delete(watched.key)
    await eventually(lambda: watched.deleted)
    assert watched.deletions == 0


async def test_key_is_watched_again_after_each_compaction(kv: Client, watched: OwnedKey, requests: Requests) -> None:
    for count in (1, 2):
        with paused_watches(watched.client):
            for value in "12":
                await kv.put("unrelated", value)
            await compact(kv)
        await eventually(lambda count=count: len(requests.sent) == count)
        await watching(watched.client)
    assert not watched.deleted
    await kv.delete(watched.key)
    await eventually(lambda: watched.deletions)


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_deletion_in_the_compacted_history_is_found_despite_a_failed_read(
    kv: Client, watched: OwnedKey, requests: Requests, is_recreated: bool
) -> None:
    requests.fail("Range", UnavailableError("no leader"))
    with paused_watches(watched.client):
        await kv.delete(watched.key)
        await kv.put(watched.key if is_recreated else "unrelated", "")
        await compact(kv)
    await eventually(lambda: watched.deletions)
    assert requests.backoffs == [1]
    assert not watches(watched.client)


async def test_rejected_watch_is_not_taken_for_a_deletion(watched: OwnedKey) -> None:
    fail_watches(watched.client, ClientError(Code.PERMISSION_DENIED, "permission denied"))
    assert not tasks_in(leased_key.__name__)
    assert not watched.deleted


async def test_backoff_grows_with_each_rejection_until_the_watch_has_started(
    watched: OwnedKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays = []

    def start_now(seconds: float, start: Callable[[], None]) -> None:
        delays.append(seconds)
        start()

    monkeypatch.setattr(leased_key, "start_later", start_now)
    monkeypatch.setattr(rejected_watch, "random", SimpleNamespace(random=lambda: 0.5))
    for _ in range(2):
        await watching(watched.client)
        for _ in range(4):
            fail_watches(watched.client, ClientError(Code.INVALID_ARGUMENT, "authentication failed"))
    assert delays == [4, 8, 16, 16] * 2


async def test_stop_following_cancels_the_read_after_a_compaction(
    watched: OwnedKey, requests: Requests, timers: Clock
) -> None:
    for _ in range(2):
        fail_watches(watched.client, CompactedError())
        (reading,) = tasks_in(leased_key.__name__)
        watched.stop_following()
        await asyncio.wait({reading})
        assert reading.cancelled()
        watched.follow()
        timers.advance(1)


async def test_lost_session_ends_the_reads_and_the_watch(watched: OwnedKey, requests: Requests) -> None:
    with paused_watches(watched.client):
        await watched.session.close()
        fail_watches(watched.client, CompactedError())
    await asyncio.gather(*tasks_in(leased_key.__name__))
    assert await watched.confirm() == 0
    assert requests.sent == []
    assert not watches(watched.client)


async def test_confirm_returns_the_revision_of_its_read_and_raises_a_permanent_error(
    key: OwnedKey, requests: Requests
) -> None:
    assert await key.confirm() >= key.token
    assert not key.deleted
    requests.fail("Range", ClientError(Code.PERMISSION_DENIED, "permission denied"))
    with pytest.raises(ClientError, match="permission denied"):
        await key.confirm()


async def test_store_that_is_wiped_before_the_watch_starts_counts_as_a_deletion(
    node: EmbeddedNode, timers: Clock
) -> None:
    with EmbeddedNode() as wiped:
        async with (
            node.client() as kv,
            Session(kv, ttl=600) as session,
            FaultProxy(node.endpoint) as proxy,
            Client(proxy.endpoint, timeout=30) as client,
        ):
            key = OwnedKey(client, session)
            await key.create()
            key.follow()
            timers.advance(1)
            proxy.redirect(wiped.endpoint)
            await eventually(lambda: key.deleted)
