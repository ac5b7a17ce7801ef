"""``Election.run``: the leader's loop."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client, Election, Leadership, Session, SessionLostError
from tests.recipes.leases import revoke_unannounced

pytestmark = pytest.mark.asyncio


async def test_election_run_campaigns_again_after_leadership_loss_or_handler_failure(kv: Client, caplog):
    election, terms, ends = Election(kv, "reports", on_lost="event"), asyncio.Queue(), []

    async def lead(leadership: Leadership):
        terms.put_nowait(leadership)
        if len(ends) == 1:
            ends.append("failed")
            raise OSError("disk full")
        try:
            await asyncio.Future()
        finally:
            ends.append((leadership.lost.is_set(), leadership.revoked.is_set()))

    running = asyncio.create_task(election.run(lead, value="me"))
    first = await terms.get()
    assert not first.revoked
    await kv.delete(first.key)
    second, third = await terms.get(), await terms.get()
    assert first.fencing_token < second.fencing_token < third.fencing_token
    assert (await election.leader()).text == "me"
    election.stop()
    await running
    assert ends == [(True, True), "failed", (False, True)]
    assert "disk full" in caplog.text
    assert await election.leader() is None


@pytest.mark.usefixtures("complete_cleanup")
async def test_election_run_keeps_leadership_after_its_handler_returns(kv: Client):
    election, terms = Election(kv, "reports"), asyncio.Queue()
    running = asyncio.create_task(election.run(terms.put))
    leadership = await terms.get()
    assert (await election.leader()).fencing_token == leadership.fencing_token
    assert not leadership.revoked
    running.cancel()
    await asyncio.wait({running})
    assert running.cancelled()
    assert terms.empty()
    assert await election.leader() is None


async def test_election_run_raises_when_its_explicit_session_is_lost(kv: Client):
    terms = asyncio.Queue()
    async with Session(kv) as session:
        running = asyncio.create_task(Election(kv, "reports", session=session).run(terms.put))
        await terms.get()
        await revoke_unannounced(kv, session.lease_id)
        session.probe()
        with pytest.raises(SessionLostError):
            await running
