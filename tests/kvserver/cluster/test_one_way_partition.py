"""A member whose own messages are dropped, while it still hears its peers, sends its clients elsewhere."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import BaseModel
from tornado.httpclient import AsyncHTTPClient

from kvserver.server import Server
from recipes import Client, ConfigStore, HotConfig
from tests.kvserver.cluster.in_process import starting
from tests.kvserver.node.restores import configs
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


class Switches(BaseModel):
    is_enabled: bool = True


def block_outgoing(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """Drop what a member sends on the connections that it has opened."""
    assert server._network is not None
    for outgoing in server._network._outgoing.values():
        monkeypatch.setattr(outgoing, "write", lambda frames, is_urgent: True)
        monkeypatch.setattr(outgoing, "call", lambda kind, payload, done, is_urgent: None)


async def status_of(server: Server, path: str) -> int:
    client = AsyncHTTPClient(force_instance=True)
    try:
        return (await client.fetch(server.client_urls[0] + path, raise_error=False, request_timeout=SECONDS_MAX)).code
    finally:
        client.close()


async def test_reader_leaves_a_cut_off_member_which_also_fails_its_health_checks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with starting(*configs(tmp_path, 3)) as (servers, started):
        await started
        async with (
            Client([server.client_urls[0] for server in servers], timeout=SECONDS_MAX) as kv,
            HotConfig(kv, "config/web", model=Switches, default=Switches()) as switches,
        ):
            (cut_off,) = (server for server in servers if server.client_urls[0].endswith(f":{kv.connected_to.port}"))
            others = [server for server in servers if server is not cut_off]
            block_outgoing(cut_off, monkeypatch)
            await eventually(lambda: cut_off.service.leader_id and cut_off.service.is_leaderless)
            assert [await status_of(cut_off, path) for path in ("/health", "/readyz", "/livez")] == [503, 503, 200]
            async with Client([server.client_urls[0] for server in others], timeout=SECONDS_MAX) as operator:
                await ConfigStore(operator, "config/web").publish({"is_enabled": False})
            await eventually(lambda: not switches.current.is_enabled)
            await eventually(lambda: kv.connected_to and str(kv.connected_to.port) not in cut_off.client_urls[0])
            monkeypatch.undo()
            await eventually(lambda: not cut_off.service.is_leaderless)
            assert await status_of(cut_off, "/readyz") == 200
