"""The check of narrow roles reports a missing grant, and nothing else."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import recipes
from recipes.ctl.inventory.permissions import RECIPES
from recipes.jobs.queue.keys import CLAIMS
from recipes.jobs.queue.status import StoredJob
from recipes.testing import EmbeddedNode
from tests.support.narrow_roles import checked
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with EmbeddedNode() as node:
        yield node.endpoint


async def put_and_cancel(endpoint: str) -> None:
    with checked():
        async with recipes.Client(endpoint, timeout=SECONDS_MAX) as kv:
            queue = recipes.Queue(kv, "mail")
            assert await queue.cancel(await queue.put("to ada"))


async def test_granted_requests_pass(endpoint: str) -> None:
    await put_and_cancel(endpoint)


async def test_missing_grant_fails(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(RECIPES, "limit", ())
    with pytest.raises(pytest.fail.Exception, match=r"write b'limits\.windows/logins/"), checked():
        async with recipes.Client(endpoint, timeout=SECONDS_MAX) as kv:
            await recipes.Limit(kv, "logins", 2, per=3600).allow("ada")


async def test_producer_that_writes_a_workers_key_fails(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StoredJob, "removal", lambda job: [recipes.Delete(job.store.claim_key(job.id))])
    with pytest.raises(pytest.fail.Exception, match=rf"write b'queues/mail/{CLAIMS}.* as enqueue"):
        await put_and_cancel(endpoint)
