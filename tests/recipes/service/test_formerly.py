"""A renamed service continues the work of its first name."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client, Service
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


class Release:
    """A service with one handler of each sort, under any name."""

    def __init__(self, name: str, **options: str) -> None:
        self.svc = svc = Service(name, ttl=600, **options)
        self.handled: list[str] = []

        @svc.subscribe("orders")
        async def award(text: str) -> None:
            self.handled.append(text)

        @svc.task
        async def send_voucher(text: str) -> None:
            self.handled.append(text)

        @svc.cron("0 3 1 1 *")
        async def expire_points() -> None: ...

        @svc.leader("ranking")
        async def rank() -> None:
            await asyncio.Future()

        self.send_voucher = send_voucher

    @property
    def stored_names(self) -> set[str]:
        return {one.description for one in self.svc._runtime.declarations}


async def test_renamed_service_neither_repeats_nor_strands_work(kv: Client, endpoint: str, namespace: str) -> None:
    old = Release("loyalty", endpoints=endpoint, namespace=namespace)
    new = Release("rewards", formerly="loyalty", endpoints=endpoint, namespace=namespace)
    async with old.svc:
        await old.svc.publish("orders", "handled")
        await eventually(lambda: old.handled)
    await old.svc.publish("orders", "waiting")
    await old.send_voucher.enqueue("voucher")
    async with new.svc:
        await eventually(lambda: {"waiting", "voucher"} <= set(new.handled))
        await eventually(lambda: new.svc.is_leader("ranking"))
    assert sorted(new.handled) == ["voucher", "waiting"]
    assert new.stored_names == old.stored_names


async def test_service_under_a_new_name_shares_nothing_without_formerly() -> None:
    assert not Release("rewards").stored_names & Release("loyalty").stored_names


async def test_invalid_former_name_is_refused() -> None:
    with pytest.raises(ValueError, match="a/b"):
        Service("rewards", formerly="a/b")
