"""A resolver whose lookups finish when the test allows it."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvserver.proto import rpc_pb2
from kvserver.system import lookups
from recipes.ctl.core import transport
from tests.support.waiting import SECONDS_MAX, until

SHORT = 0.02
NEVER = 600


class SlowDns:
    """Holds the lookups of names that end in ``.test``.

    Attributes:
        address: What those names resolve to, or None if they are unknown.
        asked: The name of each of their lookups so far.
        is_slow: Whether new lookups are held.
    """

    def __init__(self) -> None:
        self.address: str | None = "127.0.0.1"
        self.asked: list[str] = []
        self.is_slow = True
        self._released = threading.Event()
        self._real = socket.getaddrinfo

    def getaddrinfo(self, host: str, *arguments: object, **options: object) -> list[tuple]:
        if not str(host).endswith(".test"):
            return self._real(host, *arguments, **options)
        self.asked.append(host)
        if self.is_slow:
            self._released.wait()
        if self.address is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return self._real(self.address, *arguments, **options)

    def finish(self) -> None:
        """End the running lookups, as if after five more seconds. Later ones are held again."""
        running = list(lookups._running.values())
        for lookup in running:
            lookup._started_at -= 5
        self._released.set()
        until(lambda: all(lookup._outcome is not None for lookup in running))
        self._released.clear()


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowDns]:
    """Install a :class:`SlowDns`. No lookup is repeated, so that the number of queries does not depend on timing."""
    monkeypatch.setattr(lookups, "REPEAT_SECONDS", NEVER)
    resolver = SlowDns()
    monkeypatch.setattr(socket, "getaddrinfo", resolver.getaddrinfo)
    yield resolver
    resolver.is_slow = False
    resolver.finish()
    lookups._succeeded.clear()


def read_with_kvctl(endpoints: list[str], timeout: float = SECONDS_MAX, dial_timeout: float = 0.2) -> bytes:
    client = transport.Client(
        endpoints,
        tls=None,
        credentials=None,
        dial_timeout=dial_timeout,
        keepalive_seconds=NEVER,
        keepalive_timeout_seconds=NEVER,
        warn=print,
    )
    with closing(client):
        return client.call("KV/Range", rpc_pb2.RangeRequest(), rpc_pb2.RangeResponse, timeout).kvs[0].value
