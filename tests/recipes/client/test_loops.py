from __future__ import annotations

import asyncio

import pytest

from kvserver.wire.client import GrpcConnection
from recipes import Client
from recipes._runtime.event_loops.resilient_loop import ResilientLoop


def test_client_raises_when_used_on_another_event_loop(endpoint: str) -> None:
    async def first() -> Client:
        kv = Client(endpoint)
        await kv.get("k")
        return kv

    async def second(kv: Client) -> None:
        with pytest.raises(RuntimeError, match="another event loop"):
            await kv.get("k")

    with asyncio.Runner() as one:
        kv = one.run(first())
        with asyncio.Runner() as two:
            two.run(second(kv))
        one.run(kv.close())


@pytest.mark.one_server_suffices
@pytest.mark.parametrize(("loop_factory", "is_flushed"), [(ResilientLoop, True), (asyncio.new_event_loop, False)])
def test_only_a_lone_call_on_the_librarys_loop_is_written_immediately(
    endpoint: str, monkeypatch: pytest.MonkeyPatch, loop_factory, *, is_flushed: bool
) -> None:
    flushes = []
    unary = GrpcConnection.unary

    def noted(connection: GrpcConnection, path: bytes, message: bytes, **options):
        if b"noted" in message:
            flushes.append(options.get("flush", False))
        return unary(connection, path, message, **options)

    async def main() -> None:
        async with Client(endpoint, timeout=60) as kv:
            # A timer or a control frame may share a turn with one of these calls, but not with all of them.
            for _ in range(10):
                await kv.get("noted")
            assert any(flushes) == is_flushed
            flushes.clear()
            await asyncio.gather(*(kv.get("noted") for _ in range(5)))
            assert flushes == [False] * 5

    monkeypatch.setattr(GrpcConnection, "unary", noted)
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(main())
