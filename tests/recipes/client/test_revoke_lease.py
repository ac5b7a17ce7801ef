"""``revoke_lease`` tells the client's own holders before another process can take over."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client, Lock, Session, SessionLostError
from tests.support.interceptor import Request, intercept
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize("tied_to_loop", [False, True])
async def test_holder_is_told_before_its_lease_is_revoked(
    kv: Client, monkeypatch: pytest.MonkeyPatch, tied_to_loop: bool
) -> None:
    was_told = []

    async def record(request: Request) -> bytes:
        if request.name == "LeaseRevoke":
            was_told.append(held.lost.is_set())
        return await request.send()

    async with Session(kv, ttl=600, tied_to_loop=tied_to_loop) as session, Session(kv, ttl=600) as other:
        held = await Lock(kv, "x", session=session).acquire()
        intercept(monkeypatch, None, record)
        await kv.revoke_lease(session.lease_id)
        assert set(was_told) == {True}
        assert await Lock(kv, "x").holder() is None
        assert not other.lost.is_set()


async def test_lease_is_revoked_although_its_loss_cancels_the_caller(kv: Client) -> None:
    async def is_free() -> bool:
        return await Lock(kv, "x").holder() is None

    async with Session(kv, ttl=600) as session:
        with pytest.raises(SessionLostError, match="revoked"):
            async with Lock(kv, "x", session=session):
                await kv.revoke_lease(session)
                await asyncio.Future()
        await eventually(is_free)
