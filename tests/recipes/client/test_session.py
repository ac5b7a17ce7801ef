from __future__ import annotations

import asyncio
import threading
import time
from typing import Any
from unittest.mock import Mock

import pytest

from kvserver.errors import Code
from recipes import (
    Client,
    LeaseNotFoundError,
    OutcomeUnknownError,
    Session,
    SessionLostError,
    SessionState,
    UnavailableError,
    sync,
)
from recipes._runtime.event_loops import rights
from recipes.client import lease_clock
from recipes.client.session_internals import keep_key
from recipes.testing import FaultProxy, drop_connection, expire_session, pause_session, resume_session
from tests.recipes.cancellation import CancelAt, Moment, at_every_await
from tests.recipes.conftest import Connect, free_port, not_through_proxy

pytestmark = pytest.mark.asyncio

SECONDS = 15


class Listener:
    """Collects a session's states, and waits for one."""

    def __init__(self, session: Session) -> None:
        self.states: list[SessionState] = []
        self._event = asyncio.Event()
        session.add_listener(self)

    def __call__(self, state: SessionState) -> None:
        self.states.append(state)
        self._event.set()

    async def wait_for(self, state: SessionState, seconds: float = SECONDS) -> None:
        async with asyncio.timeout(seconds):
            while state not in self.states:
                self._event.clear()
                await self._event.wait()


async def test_session_holds_a_lease_until_closed(kv: Client) -> None:
    async with Session(kv, ttl=10) as session:
        assert session.state is SessionState.CONNECTED
        assert 8 < session.remaining <= 10
        session.check()
        await kv.put("k", "v", lease=session)
        assert session.lease_id in await kv.leases()
    assert session.state is SessionState.LOST
    assert session.lost.is_set()
    assert session.remaining == 0
    with pytest.raises(SessionLostError, match="it was closed; open a new one"):
        session.check()
    assert await kv.get("k") is None
    await session.close()


@not_through_proxy("renews a lease only while a connection lasts for a third of its ttl")
async def test_renewal_keeps_the_session_alive_past_its_ttl(kv: Client, connect: Connect) -> None:
    """On a thread, on the loop, and over a connection that breaks again and again."""
    shaky = await connect()
    async with (
        Session(kv, ttl=2) as session,
        Session(kv, ttl=2, tied_to_loop=True) as tied,
        Session(shaky, ttl=2) as shaken,
        kv.watch("never") as events,
    ):
        listeners = [Listener(each) for each in (session, tied, shaken)]
        until = lease_clock.now() + 2.2
        while lease_clock.now() < until:
            drop_connection(shaky)
            with pytest.raises(TimeoutError):
                await events.next(0.3)
        for each, listener in zip((session, tied, shaken), listeners, strict=True):
            assert each.state is not SessionState.LOST
            assert SessionState.LOST not in listener.states
            assert await kv.lease_ttl(each) > 0


async def test_blocked_event_loop_expires_only_a_session_that_renews_its_lease_on_that_loop(kv: Client) -> None:
    async with Session(kv, ttl=2) as session, Session(kv, ttl=2, tied_to_loop=True) as tied:
        time.sleep(2.2)  # noqa: ASYNC251 - the application's loop hangs; that is what is tested
        # The loss is visible as soon as the loop runs again, before any response from the server.
        assert tied.lost.is_set()
        assert tied.state is SessionState.LOST
        assert session.state is SessionState.CONNECTED
        assert await kv.lease_ttl(session) > 0


async def test_external_revocation_loses_the_session(kv: Client) -> None:
    async with Session(kv, ttl=30) as session:
        listener = Listener(session)
        await expire_session(session)
        assert listener.states == [SessionState.LOST]
        with pytest.raises(SessionLostError, match="expired or was revoked"):
            session.check()
        with pytest.raises(LeaseNotFoundError):
            await kv.put("k", "v", lease=session)


async def test_session_is_suspended_by_a_short_outage_then_reconnects(endpoint: str, namespace: str) -> None:
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        Session(kv, ttl=3) as session,
    ):
        listener = Listener(session)
        proxy.freeze()
        await listener.wait_for(SessionState.SUSPENDED)
        assert session.state is SessionState.SUSPENDED
        # A suspended session still has its lease, so this does not raise.
        session.check()
        proxy.drop()
        proxy.restore()
        await listener.wait_for(SessionState.CONNECTED)


async def test_session_is_lost_no_later_than_the_server_expires_it(endpoint: str, namespace: str) -> None:
    """By an outage, and by a pause of the whole process, which finds it out on its first step."""
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as cut_off,
        Client(endpoint, namespace=namespace) as observer,
        observer.watch("", prefix=True, puts=False) as events,
    ):
        session = await Session(cut_off, ttl=2).open()
        paused = await Session(observer, ttl=2).open()
        listener, paused_listener = Listener(session), Listener(paused)
        await cut_off.put("cut off", "", lease=session)
        await observer.put("paused", "", lease=paused)
        proxy.freeze()
        pause_session(paused)
        for _ in range(2):
            deleted = await events.next(SECONDS)
            loser = session if deleted.key == "cut off" else paused
            assert loser.state is SessionState.LOST
        # A paused session does not notify its listeners.
        assert paused_listener.states == []
        resume_session(paused)
        for each, states in ((listener, [SessionState.SUSPENDED, SessionState.LOST]), (paused_listener, [])):
            await each.wait_for(SessionState.LOST)
            assert each.states[: len(states)] == states
        with pytest.raises(SessionLostError, match="no renewal was acknowledged"):
            session.check()
        proxy.restore()
        await paused.close()
        await session.close()


async def test_failing_session_listener_does_not_affect_other_listeners(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    async with Session(kv, ttl=10) as session:

        def fail(state: SessionState) -> None:
            raise ZeroDivisionError

        session.add_listener(fail)
        listener = Listener(session)
        await expire_session(session)
        assert listener.states == [SessionState.LOST]
        assert f"the listener {fail.__qualname__} failed" in caplog.text


async def test_session_open_raises_when_the_cluster_is_unreachable(namespace: str) -> None:
    async with Client(f"127.0.0.1:{free_port()}", namespace=namespace) as kv:
        with pytest.raises(UnavailableError, match="is one running there"):
            await Session(kv).open(timeout=0.2)


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_session_open_cancelled_at_any_await_leaves_no_lease(kv: Client, moment: Moment) -> None:
    before = set(await kv.leases())

    async def check(number: int, outcome: str) -> None:
        assert set(await kv.leases()) == before, f"await {number}: {outcome}"

    count = await at_every_await(
        lambda: Session(kv, ttl=30).open(), check, moment=moment, unless_done=lambda session: session.close()
    )
    assert count >= 1


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_session_close_cancelled_at_any_await_still_revokes_the_lease(kv: Client, moment: Moment) -> None:
    before = set(await kv.leases())

    number = 0
    while True:
        number += 1
        session = await Session(kv, ttl=30).open()
        cancelling: CancelAt[None] = CancelAt(session.close(), number, moment)

        async def run(awaitable: CancelAt[None] = cancelling) -> None:
            await awaitable

        await asyncio.wait({asyncio.ensure_future(run())})
        assert set(await kv.leases()) == before, f"await {number}"
        if not cancelling.hit:
            break
    assert number > 1


@pytest.mark.parametrize("ttl", [0, 1, -5, 10**10])
async def test_session_rejects_an_invalid_ttl(ttl: int) -> None:
    client = Client("127.0.0.1:1")
    with pytest.raises(ValueError, match="ttl"):
        Session(client, ttl=ttl)


async def test_session_raises_if_used_before_open_or_reopened(kv: Client) -> None:
    session = Session(kv)
    with pytest.raises(RuntimeError, match="not open"):
        _ = session.lease_id
    async with session:
        with pytest.raises(RuntimeError, match="opened only once"):
            await session.open()


async def test_session_open_backs_off_after_each_lost_response(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []
    grant = kv.rpc.lease.grant

    async def bad_gateway(request: Any, *, timeout: float) -> Any:
        steps.append("grant")
        if steps.count("grant") < 3:
            raise OutcomeUnknownError(Code.UNAVAILABLE, "HTTP status 502")
        return await grant(request, timeout=timeout)

    monkeypatch.setattr(kv.rpc.lease, "grant", bad_gateway)
    monkeypatch.setattr("recipes.client.retry.backoff_seconds", lambda _, most: steps.append("pause") or 0)
    async with Session(kv, ttl=60):
        assert steps == ["grant", "pause", "grant", "pause", "grant"]


async def test_session_lost_event_is_truthy_only_once_set(kv: Client) -> None:
    async with Session(kv) as session:
        events = [session.lost, sync.Event(session.lost)]
        assert not any(events)
    assert all(events)


async def test_session_awaits_an_async_listener_on_a_state_change(kv: Client) -> None:
    told: asyncio.Queue[SessionState] = asyncio.Queue()
    async with Session(kv, ttl=60) as session:
        session.add_listener(told.put)
    assert await asyncio.wait_for(told.get(), SECONDS) is SessionState.LOST


async def test_check_of_a_lease_that_coincides_with_the_close_spares_a_key_in_use(kv: Client, monkeypatch) -> None:
    monkeypatch.setattr(rights, "rights", set())
    holder = Mock(key_in_use=lambda: kv.namespace + b"held")
    rights.add_right(holder)
    async with Session(kv, ttl=600) as session:
        await kv.put("held", "", lease=session.lease_id)
        keep_key(session, holder.key_in_use())
        # Block the keep-alive thread, so that it checks the lease only after the close has begun.
        hub, may_continue = session._hub(), threading.Event()
        hub.loop.call_soon_threadsafe(may_continue.wait, SECONDS)
        hub.poke(session._keeper)
        session.add_listener(lambda _: may_continue.set())
    assert await kv.get("held") is not None
