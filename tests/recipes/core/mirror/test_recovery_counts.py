"""What an instance asks of the server after a reconnect. A fleet multiplies these counts when the server is busiest."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from recipes import Cache, Client, Registry, Session
from recipes._core.mirror import prefix_mirror
from recipes.client import read_verifier
from recipes.client.transport.channel import Channel
from recipes.testing import drop_connection
from tests.recipes.conftest import Connect
from tests.recipes.discovery.interception import round_trips, tasks_in, watches, watching
from tests.support.clock import NEVER
from tests.support.waiting import eventually


@pytest.mark.asyncio
async def test_reconnect_takes_two_small_reads_and_replaces_no_watch(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await connect()
    registry = Registry(client)
    monkeypatch.setattr("recipes.client.transport.watch.LEARN_SECONDS", NEVER)

    async def until_resumed(_: float) -> None:
        """Replace the verification's random delay, which could end before every mirror has joined it."""
        await watching(client)
        await round_trips(kv)

    monkeypatch.setattr(read_verifier, "asyncio", SimpleNamespace(Lock=asyncio.Lock, sleep=until_resumed))
    monkeypatch.setattr(read_verifier.ReadVerifier, "reserve_comparison", lambda *_: NEVER)
    sizes = []
    unary = Channel.unary

    async def measured(channel: Channel, *args: Any, **options: Any) -> bytes:
        response = await unary(channel, *args, **options)
        if channel is client._core.channel:
            sizes.append(len(response))
        return response

    async with Session(kv, ttl=600) as session:
        for port in range(1, 41):
            await kv.put(f"services/payments/{port}", {"address": f"10.0.0.1:{port}"}, lease=session)
        await kv.put("flags/dark-mode", "on")
        async with (
            registry.register("web", "a:1", ttl=600),
            registry.discover("web"),
            registry.discover("payments"),
            Cache(client, "flags"),
        ):
            await watching(client)
            before = set(watches(client))
            monkeypatch.setattr(Channel, "unary", measured)
            drop_connection(client)
            await eventually(lambda: len(sizes) >= 2)
            await watching(client)
            await eventually(lambda: not tasks_in(prefix_mirror.__name__))
            assert len(sizes) == 2
            assert sum(sizes) < 1000
            assert before == set(watches(client))


def test_full_comparisons_of_a_client_follow_each_other_at_a_bounded_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_verifier, "now", lambda: 1000.0)
    monkeypatch.setattr(read_verifier, "random", SimpleNamespace(random=lambda: 0.5))
    verifier = Client("127.0.0.1:1")._core.verifier
    delays = [verifier.reserve_comparison(keys) for keys in (100, 1000, 10**6)]
    assert delays == [10, 20 + 100, 220 + 300]
