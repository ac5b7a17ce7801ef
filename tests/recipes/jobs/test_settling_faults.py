"""A job ends in the intended state, or in a safe one, whichever of its requests fails."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from kvserver.errors import Code
from recipes import ClientError, Job, OutcomeUnknownError, Queue
from recipes.errors import NO_SPACE_TEXT, UnavailableError
from recipes.jobs.queue.keys import is_parked
from recipes.jobs.queue.status import read_status
from tests.recipes.unreliable import lose_response
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio

PARK_SECONDS = 1800

FULL = ClientError(Code.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)
DENIED = ClientError(Code.PERMISSION_DENIED, "permission denied")

SETTLEMENTS = {
    "ack": (lambda job: job.ack(), None),
    "nack": (lambda job: job.nack("failed"), ("queued", 1, "failed")),
    "nack with a delay": (lambda job: job.nack("failed", delay=3600), ("delayed", 1, "failed")),
    "reject": (lambda job: job.reject("failed"), ("dead", 1, "failed")),
    "release": (lambda job: job.release(), ("queued", 0, "")),
}


async def state_of(queue):
    status = await read_status(queue._store, "order-7")
    return status and (status.state, status.attempt, status.error)


async def claim_of(queue):
    return await queue._store.client.get(queue._store.claim_key("order-7"))


@pytest.mark.parametrize("fault", ["outage", "lost request", "lost response"])
@pytest.mark.parametrize("settlement", SETTLEMENTS)
async def test_settlement_takes_effect_once_despite_a_transient_fault(kv, monkeypatch, settlement, fault):
    settle, expected = SETTLEMENTS[settlement]
    queue = Queue(kv, "mail")
    await queue.put("x", id="order-7")
    async with queue.consumer(ttl=600) as jobs:
        job = await jobs.claim()
        requests = Requests(kv, monkeypatch)
        if fault == "outage":
            requests.fail("Txn", UnavailableError(Code.UNAVAILABLE, "no connection"))
        else:
            lose_response(monkeypatch, b"/claims/", AsyncMock() if fault == "lost request" else lambda send: send())
        await settle(job)
        assert len(requests.backoffs) == 1
        assert (await state_of(queue), await claim_of(queue)) == (expected, None)


@pytest.mark.parametrize(
    ("settlement", "cause", "grants", "parked_seconds", "expected"),
    [
        ("nack with a delay", DENIED, True, 3600, ("delayed", 1, "failed")),
        ("nack with a delay", FULL, True, 3600, ("delayed", 1, "")),
        ("reject", DENIED, True, PARK_SECONDS, ("delayed", 1, "failed")),
        ("nack with a delay", DENIED, False, None, ("queued", 1, "failed")),
    ],
)
async def test_job_that_cannot_be_moved_stays_claimed_for_its_delay_or_else_is_free(
    kv, monkeypatch, settlement, cause, grants, parked_seconds, expected
):
    queue = Queue(kv, "mail")
    await queue.put("x", id="order-7")
    async with queue.consumer(ttl=600) as jobs:
        job = await jobs.claim()
        monkeypatch.setattr("recipes.jobs.queue.job.PARK_SECONDS", PARK_SECONDS)
        monkeypatch.setattr(Job, "_move", AsyncMock(side_effect=cause))
        if not grants:
            Requests(kv, monkeypatch).fail("LeaseGrant", DENIED)
        await SETTLEMENTS[settlement][0](job)
        assert await state_of(queue) == expected
    claim = await claim_of(queue)
    if parked_seconds is None:
        assert claim is None
    else:
        ttl = await kv.lease_ttl(claim.lease_id)
        await kv.revoke_lease(claim.lease_id)
        assert is_parked(claim)
        assert parked_seconds - SECONDS_MAX < ttl <= parked_seconds


async def test_job_waits_for_room_if_a_full_store_grants_no_lease(kv, monkeypatch):
    queue = Queue(kv, "mail")
    await queue.put("x", id="order-7")
    async with queue.consumer(ttl=600) as jobs:
        job = await jobs.claim()
        requests = Requests(kv, monkeypatch)
        for name in ("Txn", "Txn", "LeaseGrant"):
            requests.fail(name, FULL)
        await job.nack("failed", delay=3600)
        assert (await state_of(queue), await claim_of(queue)) == (("delayed", 1, "failed"), None)
    assert len(requests.backoffs) == 1


async def test_job_is_not_parked_after_a_move_that_may_have_succeeded(kv, monkeypatch):
    queue = Queue(kv, "mail")
    await queue.put("x", id="order-7")
    async with queue.consumer(ttl=600) as jobs:
        job = await jobs.claim()
        outcomes = [FULL, OutcomeUnknownError(Code.UNAVAILABLE, "the response was lost")]
        monkeypatch.setattr(Job, "_requeue_as_space_allows", AsyncMock(side_effect=outcomes))
        monkeypatch.setattr(type(kv), "grant_lease", AsyncMock())
        with pytest.raises(OutcomeUnknownError):
            await job.nack("failed", delay=3600)
        assert not is_parked(await claim_of(queue))
