"""``put(if_absent=True)`` after a lost response, for users other than root."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

from recipes import Client, ClientError, OutcomeUnknownError, sync
from recipes.client import put_options
from tests.recipes.unreliable import lose_response
from tests.support.etcd import GenuineEtcd
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.asyncio, pytest.mark.processes]

HOUR = 3600
SECONDS = 60
GRANT = "kvctl role grant-permission ROLE readwrite puts.voided/ --prefix"


@pytest.fixture(scope="module", params=[NodeProcess, GenuineEtcd], ids=["kvserver", "etcd"])
def address(request: pytest.FixtureRequest) -> Iterator[str]:
    """A server whose users are named after their access to the fences."""
    with request.param(args=["--bcrypt-cost=4"]) as server:
        with sync.Client(server.endpoint, timeout=SECONDS) as root:
            for name in ("root", "none", "read", "readwrite"):
                root.auth.add_role(name)
                root.auth.add_user(name, "secret")
                root.auth.grant_role(name, name)
                root.auth.grant_permission(name, "readwrite", "app/", prefix=True)
            for access in ("read", "readwrite"):
                root.auth.grant_permission(access, access, "puts.voided/", prefix=True)
            root.auth.enable()
        yield server.endpoint


@pytest_asyncio.fixture
async def app(address: str, user: str) -> AsyncIterator[Client]:
    async with Client(address, user=user, password="secret", timeout=SECONDS) as client:
        await client.delete("app/", prefix=True)
        yield client


@pytest.mark.parametrize("ttl", [None, HOUR])
@pytest.mark.parametrize("user", ["none", "read"])
async def test_role_that_may_not_fence_does_not_resend_and_is_told_the_grant(
    app: Client, ttl: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in (b"app/first", b"app/second"):
        lost = lose_response(monkeypatch, key, lambda _: asyncio.sleep(0))
        with pytest.raises(OutcomeUnknownError, match=GRANT):
            await app.put(key, "1", ttl=ttl, if_absent=True)
        assert lost
        assert await app.get(key) is None


@pytest.mark.parametrize("user", ["none", "read"])
async def test_role_that_may_not_fence_succeeds_if_its_first_attempt_has_arrived(
    app: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    assert await app.put("app/first", "1", ttl=HOUR, if_absent=True)
    lose_response(monkeypatch, b"app/second", lambda deliver: deliver())
    assert await app.put("app/second", "1", ttl=HOUR, if_absent=True)
    assert GRANT not in caplog.text


@pytest.mark.parametrize("user", ["none"])
async def test_client_that_cannot_read_its_roles_is_denied_only_once(
    app: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(put_options, "_may_fence", AsyncMock(return_value=True))
    assert await app.put("app/first", "1", if_absent=True)
    fenced_requests = lose_response(monkeypatch, b"puts.voided/", lambda deliver: deliver())
    assert await app.put("app/second", "1", if_absent=True)
    assert not fenced_requests


@pytest.mark.parametrize("ttl", [None, HOUR])
@pytest.mark.parametrize("user", ["readwrite"])
async def test_advised_grant_voids_a_late_attempt_even_after_another_key_was_denied(
    app: Client, ttl: int | None, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(ClientError, match="may not write foreign"):
        await app.put("foreign", "1", ttl=ttl, if_absent=True)
    lost = lose_response(monkeypatch, b"app/seen", lambda _: asyncio.sleep(0))
    assert await app.put("app/seen", "1", ttl=ttl, if_absent=True)
    await app.delete("app/seen")
    await lost[0]()
    assert await app.get("app/seen") is None
    assert GRANT not in caplog.text
