"""Host names of instances, followed in the background."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest

from recipes.ctl.sidecar import resolver
from tests.recipes.ctl.sidecar.conftest import Hosts
from tests.recipes.ctl.sidecar.daemons import SECONDS

pytestmark = pytest.mark.slow


@pytest.mark.asyncio
async def test_hostname_resolver_is_not_blocked_by_a_slow_lookup_and_keeps_addresses_in_a_dns_outage(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(resolver, "REFRESH_SECONDS", 0.005)
    changes: asyncio.Queue[list[str]] = asyncio.Queue()
    released, failures = threading.Event(), threading.Semaphore(0)

    def slow() -> list[str]:
        released.wait()
        return []

    def unreachable() -> list[str]:
        failures.release()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    hosts["slow.test"] = slow
    names = resolver.HostResolver(lambda: changes.put_nowait(list(map(str, names.addresses("a.test")))))
    try:
        async with asyncio.timeout(SECONDS):
            slow_lookup, first_lookup = names.follow(["slow.test", "a.test", "10.0.0.1", ""])
            await first_lookup
            hosts["a.test"] = ["fd00::1", "10.0.0.2", "10.0.0.1"]
            assert await changes.get() == ["10.0.0.1", "10.0.0.2", "fd00::1"]
            hosts["a.test"] = unreachable
            for _ in range(3):
                assert await asyncio.to_thread(failures.acquire, timeout=SECONDS)
            assert changes.empty()
            del hosts["a.test"]
            assert await changes.get() == []
            released.set()
            await slow_lookup
    finally:
        names.close()
        released.set()
    assert [message.rpartition(": ")[2] for message in caplog.messages if "a.test" in message] == [
        "skipping it",
        "keeping its last known addresses",
        "skipping it",
    ]
