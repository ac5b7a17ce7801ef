"""A put that is applied after its share of a lease was closed leaves no key behind."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import pytest_asyncio

from recipes import Client, LeaseNotFoundError, Lock, OutcomeUnknownError, Put, Session, Txn, Version
from recipes._core.leases import late_puts
from recipes._core.leases.session_source import SharedSession
from recipes._runtime import serialization
from recipes._runtime.lifecycle import first_of
from recipes.client import tracked_lease_id
from recipes.client.transport.channel import Channel
from recipes.testing import FaultProxy
from tests.recipes.unreliable import Deliver, lose_response
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio

KEY = "address"
VALUE = b"the delayed value"

WRITES = {
    "put": lambda kv, session: kv.put(KEY, VALUE, lease=session),
    "put by id": lambda kv, session: kv.put(KEY, VALUE, lease=session.lease_id),
    "txn": lambda kv, session: kv.txn(then=[Put(KEY, VALUE, lease=session)]),
    "nested txn": lambda kv, session: kv.txn(
        when=[Version(KEY) > 0], otherwise=[Txn(then=[Put(KEY, VALUE, lease=session)])]
    ),
}


@pytest_asyncio.fixture
async def shared(kv: Client) -> AsyncIterator[SharedSession]:
    session = SharedSession(kv, 600)
    yield session
    await session.close()


async def until_deleted(kv: Client) -> None:
    async def is_deleted() -> bool:
        return await kv.get(KEY) is None

    await eventually(is_deleted)


async def close_with_unanswered_put(kv: Client, shared: SharedSession, monkeypatch) -> Deliver:
    """Close a share whose put is delayed. Return the function that delivers the put."""
    share = await shared.share().live()
    lost = lose_response(monkeypatch, VALUE, lambda _: asyncio.sleep(0))
    with pytest.raises(OutcomeUnknownError):
        await kv.put(KEY, VALUE, lease=share)
    await share.close()
    return lost[0]


def record_checks(monkeypatch, after: asyncio.Event | None = None) -> list[int]:
    """Return a list that receives the revision of each completed check of a watched key."""
    checks, check = [], late_puts._LatePut._delete_if_orphaned

    async def recorded(self):
        if after is not None:
            await after.wait()
        checks.append(await check(self))
        return checks[-1]

    monkeypatch.setattr(late_puts._LatePut, "_delete_if_orphaned", recorded)
    return checks


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("state", ["in flight", "cancelled", "unanswered"])
async def test_key_put_after_its_share_was_closed_is_deleted(kv: Client, shared, monkeypatch, write: str, state: str):
    share = await shared.share().live()
    may_fail = asyncio.Event()
    lost = lose_response(monkeypatch, VALUE, lambda _: may_fail.wait())
    writing = asyncio.create_task(WRITES[write](kv, share))
    await eventually(lambda: lost)
    if state == "cancelled":
        writing.cancel()
        await asyncio.wait({writing})
    elif state == "unanswered":
        may_fail.set()
        await asyncio.wait({writing})
    await share.close()
    await lost[0]()
    await until_deleted(kv)
    may_fail.set()
    with suppress(asyncio.CancelledError, OutcomeUnknownError):
        await writing


async def test_put_that_is_answered_between_the_listing_and_the_deletes_is_deleted(kv: Client, shared, monkeypatch):
    share = await shared.share().live()
    is_sent, is_listed, unary = asyncio.Event(), asyncio.Event(), Channel.unary

    async def put_after_listing(self, path, message, *args, **options):
        if VALUE in message:
            is_sent.set()
            await is_listed.wait()
        response = await unary(self, path, message, *args, **options)
        if path.endswith(b"/LeaseTimeToLive"):
            is_listed.set()
            await writing
        return response

    monkeypatch.setattr(Channel, "unary", put_after_listing)
    writing = asyncio.create_task(kv.put(KEY, VALUE, lease=share))
    await is_sent.wait()
    await share.close()
    await until_deleted(kv)


async def test_saved_lease_id_of_a_closed_share_attaches_no_key(kv: Client, shared):
    share = await shared.share().live()
    lease_id = share.lease_id
    await share.close()
    with pytest.raises(LeaseNotFoundError):
        await kv.put(KEY, "", lease=lease_id)
    with pytest.raises(LeaseNotFoundError):
        await kv.txn(then=[Put(KEY, "", lease=lease_id)])


@pytest.mark.parametrize("owner", ["the next share", "another process", "another lease", "no lease"])
async def test_watched_key_is_kept_if_it_has_a_new_owner(kv: Client, shared, monkeypatch, owner: str):
    other = await Session(kv, ttl=600).open()
    successor = await shared.share().live()
    lease, value = {
        "the next share": (successor, VALUE),
        "another process": (int(successor.lease_id), b"new"),
        "another lease": (other, VALUE),
        "no lease": (None, VALUE),
    }[owner]
    may_check = asyncio.Event()
    checks = record_checks(monkeypatch, after=may_check)
    await close_with_unanswered_put(kv, shared, monkeypatch)
    await kv.put(KEY, value, lease=lease)
    may_check.set()
    await eventually(lambda: checks)
    assert await kv.get(KEY)
    await other.close()


async def test_watched_key_is_not_read_while_the_next_share_uses_it(kv: Client, shared, monkeypatch):
    checks = record_checks(monkeypatch)
    deliver = await close_with_unanswered_put(kv, shared, monkeypatch)
    await eventually(lambda: checks)
    successor = await shared.share().live()
    for _ in range(20):
        await kv.put(KEY, "new", lease=successor)
    assert len(checks) == 1
    await successor.close()
    await deliver()
    await until_deleted(kv)


async def test_delayed_delete_of_a_closed_share_spares_the_next_shares_key(kv: Client, shared, monkeypatch):
    share = await shared.share().live()
    await kv.put(KEY, "old", lease=share)
    lost = lose_response(monkeypatch, KEY.encode(), lambda _: asyncio.sleep(0))
    await share.close()
    await kv.put(KEY, "new", lease=await shared.share().live())
    await lost[0]()
    assert await kv.get(KEY)


async def test_key_that_changes_between_the_listing_and_the_delete_is_deleted(kv: Client, shared, monkeypatch):
    share = await shared.share().live()
    await kv.put(KEY, "old", lease=share)
    changes, unary = [], Channel.unary

    async def change_after_listing(self, path, *args, **options):
        response = await unary(self, path, *args, **options)
        if path.endswith(b"/LeaseTimeToLive") and not changes:
            changes.append(await kv.put(KEY, "changed", lease=shared.current))
        return response

    monkeypatch.setattr(Channel, "unary", change_after_listing)
    await share.close()
    assert changes
    assert await kv.get(KEY) is None


async def test_new_owners_put_just_before_the_delete_is_kept(kv: Client, shared, monkeypatch):
    successor = await shared.share().live()
    deliver = await close_with_unanswered_put(kv, shared, monkeypatch)
    deletes, unary = [], Channel.unary

    async def put_before_delete(self, path, message, *args, **options):
        if not path.endswith(b"/Txn"):
            return await unary(self, path, message, *args, **options)
        await kv.put(KEY, "new", lease=successor)
        deletes.append(await unary(self, path, message, *args, **options))
        return deletes[-1]

    monkeypatch.setattr(Channel, "unary", put_before_delete)
    await deliver()
    await eventually(lambda: deletes)
    assert (await kv.get(KEY)).value == b"new"


async def test_answered_and_rejected_puts_are_not_watched(kv: Client, shared):
    share = await shared.share().live()
    await kv.put(KEY, "", lease=share)
    with pytest.raises(LeaseNotFoundError):
        await kv.txn(then=[Put("first", "", lease=share), Put("second", "", lease=1)])
    await share.close()
    assert len(kv._core.unfinished) == 0


async def test_old_unanswered_put_is_not_watched(kv: Client, shared, monkeypatch):
    monkeypatch.setattr(tracked_lease_id, "LATE_SECONDS", 0)
    await close_with_unanswered_put(kv, shared, monkeypatch)
    assert len(kv._core.unfinished) == 0


async def test_watch_ends_with_the_lease(kv: Client, shared, monkeypatch):
    await close_with_unanswered_put(kv, shared, monkeypatch)
    assert len(kv._core.unfinished) == 1
    await shared.close()
    await eventually(lambda: len(kv._core.unfinished) == 0)


async def test_watch_ends_when_the_put_can_no_longer_arrive(kv: Client, shared, monkeypatch):
    monkeypatch.setattr(late_puts, "LATE_SECONDS", 0.05)
    await close_with_unanswered_put(kv, shared, monkeypatch)
    await eventually(lambda: len(kv._core.unfinished) == 0)


async def test_put_that_arrives_during_an_outage_is_deleted_afterwards(kv: Client, endpoint, namespace, monkeypatch):
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as client:
        shared = SharedSession(client, 600)
        await close_with_unanswered_put(client, shared, monkeypatch)
        proxy.cut()
        await kv.put(KEY, VALUE, lease=shared.current)
        proxy.restore()
        await until_deleted(kv)
        await shared.close()


async def test_key_is_deleted_after_an_outage_that_outlasts_the_watch(kv: Client, shared, monkeypatch):
    is_reachable, has_timed_out = asyncio.Event(), asyncio.Event()

    async def observed(*steps):
        await first_of(*steps)
        has_timed_out.set()

    monkeypatch.setattr(late_puts, "LATE_SECONDS", 0)
    monkeypatch.setattr(late_puts, "first_of", observed)
    record_checks(monkeypatch, after=is_reachable)
    deliver = await close_with_unanswered_put(kv, shared, monkeypatch)
    await deliver()
    await has_timed_out.wait()
    is_reachable.set()
    await eventually(lambda: len(kv._core.unfinished) == 0)
    assert await kv.get(KEY) is None


class TxnSubclass(Txn):
    pass


@pytest.mark.parametrize("nested", [None, Txn, TxnSubclass])
async def test_txn_on_a_shared_lease_serializes_each_value_once(kv: Client, shared, monkeypatch, nested):
    share = await shared.share().live()
    serialized, to_json = [], serialization.to_json

    def recorded(value):
        serialized.append(value)
        return to_json(value)

    monkeypatch.setattr(serialization, "to_json", recorded)
    puts = [Put("a", [1], lease=share), Put("b", [2], lease=share)]
    await kv.txn(then=[nested([Version("a") > 0], otherwise=puts)] if nested else puts)
    assert serialized == [[1], [2]]
    assert [(await kv.get(key)).value for key in "ab"] == [b"[1]", b"[2]"]


async def test_request_for_a_released_lock_is_undone_however_late_it_arrives(kv: Client, monkeypatch):
    monkeypatch.setattr(late_puts, "LATE_SECONDS", 0)
    checks = record_checks(monkeypatch)
    async with Session(kv, ttl=600) as session:
        lost = lose_response(monkeypatch, b"report/", lambda _: asyncio.sleep(0))
        async with Lock(kv, "report", session=session):
            pass
        await eventually(lambda: checks)
        await lost[0]()
        async with asyncio.timeout(SECONDS_MAX), Lock(kv, "report"):
            assert len(await kv.range("report/", prefix=True)) == 1
    await eventually(lambda: len(kv._core.unfinished) == 0)


async def test_key_that_others_may_write_is_also_polled_while_its_watch_is_silent(kv: Client, shared, monkeypatch):
    monkeypatch.setattr("recipes._core.wait_until.POLL_SECONDS", 0.01)
    monkeypatch.setattr(late_puts, "LATE_SECONDS", 600)
    checks = record_checks(monkeypatch)
    await close_with_unanswered_put(kv, shared, monkeypatch)
    await eventually(lambda: len(checks) >= 3)
