"""Processes that use the same ID: the newest one keeps it, also if one of them loses its lease for a while."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import Client, ClientError, Group, Registration, Registry, UnavailableError
from recipes.client.txn import Put
from recipes.discovery.registration import RecordClaim
from recipes.testing import expire_session
from tests.recipes.discovery.interception import watching
from tests.recipes.leases import in_use, revoke_unannounced
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

KEY = "services/web/1"
TTL = 600


def register(client: Client, address: str, **options: object) -> Registration:
    return Registry(client).register("web", address, instance_id="1", ttl=TTL, **options)


async def address(kv: Client) -> str | None:
    record = await kv.get(KEY)
    return record and record.json()["address"]


async def is_at(kv: Client, expected: str) -> bool:
    return await address(kv) == expected


@asynccontextmanager
async def frozen(registration: Registration, requests: Requests) -> AsyncIterator[None]:
    """Let a registration's lease expire, and keep it from getting the next one until the block ends."""
    has_thawed = []
    requests.before("LeaseGrant", lambda: eventually(lambda: has_thawed))
    await expire_session(registration.session)
    try:
        yield
    finally:
        has_thawed.append(True)
    await registration.registered(timeout=SECONDS_MAX)


async def test_thawed_process_leaves_the_id_to_a_newer_one_until_that_has_gone(
    kv: Client, client: Client, requests: Requests
) -> None:
    async with register(client, "old:1") as old:
        async with frozen(old, requests):
            newer = await register(kv, "new:1").open()
        assert await address(kv) == "new:1"
        assert old.registrations == 1
        await newer.close()
        await eventually(lambda: is_at(kv, "old:1"))


@pytest.mark.only_warnings("another process registered the same id")
async def test_warning_about_a_shared_id_names_a_remedy_that_lists_both_processes(
    kv: Client, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    async with register(client, "old:1"), Registry(kv).discover("web") as view:
        async with register(kv, "new:1"):
            await eventually(lambda: "give each its own instance_id" in caplog.text)
            await eventually(lambda: [one.address for one in view.instances] == ["new:1"])
        async with Registry(kv).register("web", "new:1", instance_id="2", ttl=TTL):
            await eventually(lambda: {one.address for one in view.instances} == {"old:1", "new:1"})


async def test_thawed_member_leaves_its_name_to_a_newer_one(kv: Client, client: Client, requests: Requests) -> None:
    async with Group(client, "gateways").join("device", data="old", ttl=TTL) as old:
        async with frozen(old._registration, requests):
            newer = await Group(kv, "gateways").join("device", data="new", ttl=TTL).open()
        async with Group(kv, "gateways").view() as view:
            assert [member.data for member in view.members] == ["new"]
        await newer.close()


async def test_thawed_process_takes_its_id_back_from_the_older_one(
    kv: Client, client: Client, requests: Requests
) -> None:
    async with register(kv, "old:1"), register(client, "new:1") as newer:
        async with frozen(newer, requests):
            await eventually(lambda: is_at(kv, "old:1"))
        assert await address(kv) == "new:1"


async def test_update_takes_the_id_back_even_if_its_first_attempt_fails(
    kv: Client, client: Client, requests: Requests
) -> None:
    async with register(client, "old:1") as old, register(kv, "new:1"):
        requests.fail("Txn", UnavailableError("no leader"))
        await old.update(weight=2, timeout=SECONDS_MAX)
        assert await address(kv) == "old:1"


async def test_draining_process_does_not_overwrite_the_record_of_its_successor(kv: Client, client: Client) -> None:
    old = await register(client, "old:1", drain=0.05).open()
    async with register(kv, "new:1"):
        before = await kv.get(KEY)
        await old.close()
        assert (await kv.get(KEY)).mod_revision == before.mod_revision


async def test_record_from_before_the_last_write_is_replaced_as_after_a_restore(kv: Client) -> None:
    claim = RecordClaim(kv)
    await claim.write(b"elsewhere", 0, [])
    predecessor = await kv.grant_lease(TTL)
    await kv.put(KEY, "restored", lease=predecessor)
    await claim.write(b"elsewhere", 0, [Put("elsewhere", "")])
    assert (await claim.write(KEY.encode(), 0, [Put(KEY, "running")]))[1] is None
    assert (await kv.get(KEY)).text == "running"
    await kv.revoke_lease(predecessor)


async def test_role_that_may_not_read_registers_and_restores_its_record(
    kv: Client, client: Client, requests: Requests
) -> None:
    for _ in range(2):
        requests.fail("Txn", ClientError(Code.PERMISSION_DENIED, "permission denied"))
        requests.allow("Txn")
    async with register(client, "a:1"):
        await watching(client)
        await kv.delete(KEY)
        await eventually(lambda: is_at(kv, "a:1"))
    assert requests.backoffs == []


class Claimant:
    """A process with a claim on ``KEY``. The test plays the other processes."""

    def __init__(self, kv: Client, client: Client, lease: int) -> None:
        self._kv = kv
        self._lease = lease
        self.claim = RecordClaim(client)

    async def write(self) -> str:
        """Write the process's record if its claim allows that, and return the stored record."""
        await self.claim.write(KEY.encode(), self._lease, [Put(KEY, "own", lease=self._lease)])
        return (await self._kv.get(KEY)).text


@pytest_asyncio.fixture
async def claimant(kv: Client, client: Client) -> AsyncIterator[Claimant]:
    yield Claimant(kv, client, await kv.grant_lease(TTL))
    for lease in in_use(await kv.leases()):
        await revoke_unannounced(kv, lease)


async def test_unchanged_or_missing_record_is_written_with_one_txn(
    claimant: Claimant, kv: Client, requests: Requests
) -> None:
    await claimant.write()
    await claimant.write()
    await kv.delete(KEY)
    assert await claimant.write() == "own"
    assert requests.sent.count("Txn") == 3


@pytest.mark.parametrize("lease_id", [0, 1, -1], ids=["generated", "1", "-1"])
async def test_record_from_the_very_next_revision_is_kept_whatever_its_lease(
    claimant: Claimant, kv: Client, lease_id: int
) -> None:
    newer = await kv.grant_lease(TTL, lease_id=lease_id)
    await claimant.write()
    await kv.put(KEY, "newer", lease=newer)
    assert await claimant.write() == "newer"


async def test_record_that_a_newer_process_writes_between_two_attempts_is_kept(
    claimant: Claimant, kv: Client, requests: Requests
) -> None:
    newer = await kv.grant_lease(TTL)
    await claimant.write()
    await kv.put(KEY, "edited")
    requests.after("Txn", lambda: kv.put(KEY, "newer", lease=newer))
    assert await claimant.write() == "newer"


async def test_older_process_is_still_replaced_after_the_record_was_edited_and_restored(
    claimant: Claimant, kv: Client
) -> None:
    older = await kv.grant_lease(TTL)
    await kv.put(KEY, "older", lease=older)
    assert await claimant.write() == "own"
    await kv.put(KEY, "edited")
    assert await claimant.write() == "own"
    assert await claimant.write() == "own"
    await kv.put(KEY, "older", lease=older)
    assert await claimant.write() == "own"


async def test_claim_that_is_renewed_during_a_write_applies_to_the_next_write(
    claimant: Claimant, kv: Client, requests: Requests
) -> None:
    async def renew() -> None:
        claimant.claim.renew()

    requests.after("Txn", renew)
    await claimant.write()
    await kv.put(KEY, "newer", lease=await kv.grant_lease(TTL))
    assert await claimant.write() == "own"


async def test_missing_record_is_restored_once_the_role_may_read(
    claimant: Claimant, kv: Client, requests: Requests
) -> None:
    requests.fail("Txn", ClientError(Code.PERMISSION_DENIED, "permission denied"))
    await claimant.write()
    await kv.delete(KEY)
    assert await claimant.write() == "own"
