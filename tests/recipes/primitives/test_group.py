from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

import pytest

from recipes import Client, Group, Membership
from recipes.testing import FaultProxy, compact, expire_session
from tests.recipes.cancellation import Moment, at_every_await
from tests.recipes.conftest import Connect

pytestmark = pytest.mark.asyncio

SECONDS = 30


async def test_group_view_reports_joins_changes_and_leaves(kv: Client, connect: Connect) -> None:
    group = Group(kv, "workers")
    async with group.join("ada", data="4 cores") as ada, group.view() as view:
        assert [(member.id, member.data) for member in view.members] == [("ada", "4 cores")]
        async with view.changes() as changes:
            async with Group(await connect(), "workers").join("bob"):
                event = await changes.next(timeout=SECONDS)
                assert (event.kind, event.member.id) == ("joined", "bob")
                await ada.update("busy", timeout=SECONDS)
                assert ada.data == "busy"
                event = await changes.next(timeout=SECONDS)
                assert (event.kind, event.member.id, event.member.data) == ("changed", "ada", "busy")
                # Members are listed in the order in which they joined.
                assert [member.id for member in view.members] == ["ada", "bob"]
            event = await changes.next(timeout=SECONDS)
            assert (event.kind, event.member.id) == ("left", "bob")
    assert len(await kv.range("groups/", prefix=True)) == 0


async def test_group_member_rejoins_after_session_loss_or_key_deletion(kv: Client) -> None:
    group = Group(kv, "workers")
    async with group.join("ada", data="x") as ada, group.view() as view, view.changes() as changes:
        session = ada._registration.session
        assert session is not None
        await expire_session(session)
        assert (await changes.next(timeout=SECONDS)).kind in ("left", "changed")
        await view.wait_for(lambda view: bool(view.members), timeout=SECONDS)
        joined_at = view.members[0].joined_at
        await kv.delete("groups/workers/ada")
        await view.wait_for(lambda view: bool(view.members) and view.members[0].joined_at > joined_at, timeout=SECONDS)


async def test_group_view_misses_no_change_after_compaction(endpoint: str, namespace: str, connect: Connect) -> None:
    other = await connect()
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        Group(other, "workers").join("ada") as ada,
        Group(kv, "workers").view() as view,
        view.changes() as changes,
    ):
        proxy.cut()
        async with Group(other, "workers").join("bob"):
            await ada.close()
            await compact(other)
            proxy.restore()
            seen = {(event.kind, event.member.id) for event in [await changes.next(timeout=SECONDS) for _ in range(2)]}
            assert seen == {("left", "ada"), ("joined", "bob")}


@pytest.mark.parametrize("moment", ["early", "late"])
async def test_cancelled_group_join_leaves_no_key_or_lease(kv: Client, moment: Moment) -> None:
    base = set(await kv.leases())

    def make() -> Coroutine[Any, Any, Membership]:
        return Group(kv, "workers").join("ada").open()

    async def check(number: int, outcome: str) -> None:
        assert set(await kv.leases()) == base, f"await {number}: {outcome}"
        assert len(await kv.range("groups/", prefix=True)) == 0, f"await {number}: {outcome}"

    async def close(membership: Membership) -> None:
        await membership.close()

    assert await at_every_await(make, check, moment=moment, unless_done=close) >= 2


async def test_group_rejects_invalid_arguments(kv: Client) -> None:
    with pytest.raises(ValueError, match="group name 'a/b'"):
        Group(kv, "a/b")
    with pytest.raises(ValueError, match="member name 'a/b'"):
        Group(kv, "a").join("a/b")
    with pytest.raises(ValueError, match="ttl=1"):
        Group(kv, "a").join(ttl=1)
    with pytest.raises(TypeError, match="expected a string"):
        Group(kv, "a").join(data=7)  # type: ignore[arg-type]
