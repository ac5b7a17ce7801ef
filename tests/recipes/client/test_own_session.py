"""How a lock's own session passes its lease on, or revokes it. Against scripted responses, in virtual time."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from recipes import Session, SessionState
from recipes.client import session as session_module
from recipes.client.lease_reuse import Spare, SpareLeases
from recipes.client.session import RecyclingSession
from tests.recipes.client.scripted import GRANTED, TTL, Granting
from tests.support.virtual_time import START, in_virtual_time, now

virtual = in_virtual_time()


async def granted() -> tuple[Granting, RecyclingSession]:
    granting = Granting(GRANTED)
    session = RecyclingSession(granting.session.client, ttl=TTL)
    await session.grant(60)
    return granting, session


def spare_leases(*, has_room: bool = True) -> Mock:
    spares = Mock(spec=SpareLeases)
    spares.keep.return_value = has_room
    return spares


@virtual
async def test_session_that_has_passed_its_lease_on_is_lost_and_cannot_touch_that_lease() -> None:
    granting, session = await granted()
    spares = spare_leases()
    waiting = asyncio.create_task(session.lost.wait())
    await asyncio.sleep(1)
    assert session.pass_on(spares)
    await asyncio.wait_for(waiting, 1)
    _, keeper, granted_at = spares.keep.call_args.args
    assert (keeper.lease_id, granted_at) == (granting.requested[0], START)
    assert (session.state, session.remaining) == (SessionState.LOST, 0)
    assert not session.pass_on(spares)
    await session.close()
    assert session.lease_id != keeper.lease_id
    assert keeper.clock.state(now()) is SessionState.CONNECTED
    granting.hub.release.assert_not_called()


@pytest.mark.parametrize("obstacle", ["its id was read", "it is suspended", "it is not wanted"])
@virtual
async def test_session_keeps_a_lease_that_cannot_be_reused(obstacle: str) -> None:
    granting, session = await granted()
    spares = spare_leases(has_room=obstacle != "it is not wanted")
    if obstacle == "its id was read":
        assert session.lease_id
    elif obstacle == "it is suspended":
        await asyncio.sleep(TTL * 0.75)
    assert not session.pass_on(spares)
    assert (session.lease_id, session.lost.is_set()) == (granting.requested[0], False)


@virtual
async def test_reused_lease_keeps_its_age_and_reports_its_loss_to_the_new_session() -> None:
    granting, first = await granted()
    spares = spare_leases()
    assert first.pass_on(spares)
    _, keeper, granted_at = spares.keep.call_args.args
    spares.take.return_value = Spare(keeper, granted_at, now())
    await asyncio.sleep(1)
    second, third = (RecyclingSession(first.client, ttl=TTL) for _ in range(2))
    assert second.take_spare(spares)
    assert second.pass_on(spares)
    spares.keep.assert_called_with(TTL, keeper, START)
    assert third.take_spare(spares)
    assert (third.lease_id, third.remaining) == (granting.requested[0], TTL - 1)
    waiting = asyncio.create_task(third.lost.wait())
    await asyncio.sleep(1)
    keeper.clock.lose("it was revoked")
    keeper.notify(SessionState.LOST)
    await asyncio.wait_for(waiting, 1)


@pytest.mark.parametrize("kind", [Session, RecyclingSession])
@pytest.mark.parametrize("end", ["revoked", "not revoked", "lost"])
@virtual
async def test_only_a_locks_own_lease_is_revoked_after_an_outage(monkeypatch, kind: type[Session], end: str) -> None:
    monkeypatch.setattr(session_module, "revoke_quietly", AsyncMock(return_value=end == "revoked"))
    granting = Granting(GRANTED)
    session = await kind(granting.session.client, ttl=TTL).open(timeout=60)
    if end == "lost":
        await asyncio.sleep(TTL)
        assert session.state is SessionState.LOST
    await session.close()
    postponed = [call.args[0] for call in granting.hub.revoke_after_outage.call_args_list]
    assert postponed == (granting.requested if kind is RecyclingSession and end != "revoked" else [])
