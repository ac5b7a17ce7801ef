"""A slow DNS lookup is repeated once, in case a packet was lost."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest

from kvserver.system import lookups
from kvserver.system.lookups import Lookup, LookupTimeoutError, look_up
from recipes import Client
from tests.kvserver.system.slow_dns import NEVER, read_with_kvctl
from tests.recipes.client.members import FakeMember
from tests.support.waiting import SECONDS_MAX

FAILURE = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


class Resolver:
    """Replaces the clock and the threads of lookups, so that a test decides when and how each query returns."""

    def __init__(self) -> None:
        self.now = 0.0
        self.threads: list[Callable[[], None]] = []
        self._query = Mock()

    def attempt(self, after_seconds: float = 2.0) -> Lookup[str]:
        self.now += after_seconds
        return look_up("a.test", query=self._query)

    def finish(self, number: int, outcome: list[str] | Exception) -> None:
        self._query.side_effect = [outcome]
        self.threads[number]()


@pytest.fixture(autouse=True)
def own_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep unfinished lookups away from other tests."""
    for table in ("_running", "_succeeded", "_repeat_claims"):
        monkeypatch.setattr(lookups, table, {})


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Resolver:
    """Install a :class:`Resolver`."""
    resolver = Resolver()
    monkeypatch.setattr(lookups, "time", Mock(monotonic=lambda: resolver.now))
    monkeypatch.setattr(lookups, "_start_os_thread", resolver.threads.append)
    return resolver


def test_lookup_is_repeated_once_when_it_is_slow(resolver: Resolver) -> None:
    lookup = resolver.attempt()
    resolver.attempt(0.5)
    assert len(resolver.threads) == 1
    assert all(resolver.attempt() is lookup for _ in range(10))
    assert len(resolver.threads) == 2


@pytest.mark.parametrize("late", [["late"], FAILURE])
@pytest.mark.parametrize("winner", [0, 1])
def test_first_success_decides(resolver: Resolver, winner: int, late: list[str] | Exception) -> None:
    lookup = resolver.attempt()
    resolver.attempt()
    resolver.finish(winner, ["early"])
    following = resolver.attempt()
    resolver.finish(1 - winner, late)
    assert lookup.result(NEVER) == following.result(NEVER) == ["early"]
    assert resolver.attempt() is following


def test_failed_repeat_does_not_discard_a_slow_answer(resolver: Resolver) -> None:
    resolver.attempt()
    lookup = resolver.attempt()
    resolver.finish(1, FAILURE)
    with pytest.raises(LookupTimeoutError):
        resolver.attempt().result(NEVER)
    resolver.finish(0, ["slow"])
    assert lookup.result(NEVER) == ["slow"]
    assert len(resolver.threads) == 2


def test_hanging_repeat_does_not_prolong_an_outage(resolver: Resolver) -> None:
    resolver.attempt()
    lookup = resolver.attempt()
    resolver.finish(0, FAILURE)
    with pytest.raises(socket.gaierror):
        lookup.result(NEVER)
    following = resolver.attempt()
    resolver.finish(2, ["fresh"])
    assert following.result(NEVER) == ["fresh"]


@pytest.mark.parametrize("hanging", [0, 1])
def test_name_gets_no_further_repeat_until_both_queries_have_returned(resolver: Resolver, hanging: int) -> None:
    resolver.attempt()
    resolver.attempt()
    resolver.finish(1 - hanging, ["address"])
    for _ in range(10):
        resolver.attempt()
    assert len(resolver.threads) == 3
    resolver.finish(hanging, FAILURE)
    resolver.attempt()
    assert len(resolver.threads) == 4


def test_lookup_survives_a_repeat_that_gets_no_thread(resolver: Resolver, monkeypatch) -> None:
    resolver.attempt()
    monkeypatch.setattr(lookups, "_start_os_thread", Mock(side_effect=RuntimeError("can't start new thread")))
    lookup = resolver.attempt()
    resolver.finish(0, ["slow"])
    assert lookup.result(NEVER) == ["slow"]
    assert not lookups._repeat_claims


@pytest.fixture
def lost_packet(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Resolve every name to this machine, but hold the first query of ``a.test`` until the test has ended."""
    real = socket.getaddrinfo
    first = threading.Lock()
    ended = threading.Event()

    def getaddrinfo(host: str, *arguments: object, **options: object) -> list[tuple]:
        if host == "a.test" and first.acquire(blocking=False):
            ended.wait()
        return real("127.0.0.1", *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(lookups, "REPEAT_SECONDS", 0.1)
    yield
    ended.set()


@pytest.mark.asyncio
async def test_client_call_survives_a_lost_packet(lost_packet: None) -> None:
    async with FakeMember("a") as member, Client(f"a.test:{member.port}", dial_timeout=0.2) as kv:
        assert (await kv.get("k", timeout=SECONDS_MAX)).text == "a"


@pytest.mark.asyncio
async def test_kvctl_call_survives_a_lost_packet(lost_packet: None) -> None:
    async with FakeMember("a") as member:
        assert await asyncio.to_thread(read_with_kvctl, [f"a.test:{member.port}"]) == b"a"
