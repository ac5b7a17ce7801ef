"""A real member delays lease expiry when its handshakes queue up, and leaves nothing behind in its event loop."""

from __future__ import annotations

import asyncio
import gc
import re
import time
import urllib.request
import weakref
from functools import partial

import pytest

from kvserver.config import Config
from kvserver.security.handshake_throttle import throttle_for
from kvserver.server import Server
from recipes import Client, Tls
from tests.kvserver.security.secured import node
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow

HANDSHAKE_SECONDS = 0.01


async def delay_seconds(url: str) -> float:
    def read() -> str:
        with urllib.request.urlopen(f"{url}/metrics", timeout=SECONDS_MAX) as response:
            return response.read().decode()

    (value,) = re.findall(r"\nkvserver_lease_expiry_delay_seconds_total (\S+)", await asyncio.to_thread(read))
    return float(value)


@pytest.mark.asyncio
async def test_member_with_queued_handshakes_delays_expiry_and_counts_the_time(tmp_path, authority):
    urls = ("http://127.0.0.1:0", "https://127.0.0.1:0")
    async with node(tmp_path, authority.server(), listen_client_urls=urls) as server:
        assert await delay_seconds(server.client_url) == 0
        throttle = throttle_for(asyncio.get_running_loop())

        async def connect_forever() -> None:
            while True:
                await throttle.take(partial(time.sleep, HANDSHAKE_SECONDS), in_progress=False)

        async def is_delayed() -> bool:
            return await delay_seconds(server.client_url) > 0

        clients = [asyncio.create_task(connect_forever()) for _ in range(100)]
        try:
            await eventually(is_delayed)
        finally:
            for client in clients:
                client.cancel()
            await asyncio.wait(clients)


@pytest.mark.parametrize("has_tls", [False, True])
def test_stopped_member_frees_its_event_loop(tmp_path, authority, has_tls):
    async def serve() -> weakref.ref[asyncio.AbstractEventLoop]:
        urls = dict.fromkeys(("listen_client_urls", "listen_peer_urls"), ("http://127.0.0.1:0",))
        member = node(tmp_path, authority.server()) if has_tls else Server(Config(data_dir=str(tmp_path), **urls))
        tls = Tls(ca=authority.file) if has_tls else None
        async with member, Client(member.client_url, tls=tls, timeout=SECONDS_MAX, dial_timeout=SECONDS_MAX) as kv:
            await kv.put("key", "value")
        return weakref.ref(asyncio.get_running_loop())

    loop = asyncio.run(serve())
    gc.collect()
    assert loop() is None
