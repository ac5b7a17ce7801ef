"""Slow and hanging DNS lookups, on their own and in everything that dials by name."""

from __future__ import annotations

import _thread
import asyncio
import os
import re
import socket
import subprocess
import sys
from contextlib import closing
from functools import wraps
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvserver import limits
from kvserver.cluster.bootstrap.join_channel import NoResponseError, call
from kvserver.peer import dial, fetch_view
from kvserver.security import hostnames
from kvserver.system import lookups
from kvserver.system.dialing import resolve
from kvserver.system.lookups import LookupTimeoutError, look_up
from recipes import Client
from recipes.client.transport.endpoints import parse_endpoints
from recipes.ctl.core import transport
from recipes.ctl.sidecar.resolver import HostResolver
from recipes.discovery import own_address
from recipes.discovery.network_check import NetworkCheck
from recipes.errors import UnavailableError
from tests.kvserver.cluster.in_process import TOKEN, answering
from tests.kvserver.system.slow_dns import NEVER, SHORT, SlowDns, dns, read_with_kvctl
from tests.recipes.client.members import FakeMember
from tests.support.platforms import needs_fork, needs_linux, not_on_windows
from tests.support.waiting import SECONDS_MAX, eventually

__all__ = ["dns"]

TIMED_OUT = "the DNS lookup timed out"


async def time_out(name: str = "a.test") -> None:
    with pytest.raises(LookupTimeoutError):
        await resolve(name, SHORT)


@pytest.mark.asyncio
async def test_attempts_on_all_loops_share_one_lookup(dns: SlowDns) -> None:
    await time_out()
    await asyncio.to_thread(asyncio.run, time_out())
    assert not look_up("a.test")._waiters
    cancelled, patient = (asyncio.create_task(resolve("a.test")) for _ in range(2))
    await time_out()
    cancelled.cancel()
    dns.finish()
    assert await patient == ["127.0.0.1"]
    assert dns.asked == ["a.test"]


@pytest.mark.asyncio
async def test_hanging_names_do_not_delay_another_name(dns: SlowDns) -> None:
    await asyncio.gather(*(time_out(f"{number}.test") for number in range(40)))
    assert "127.0.0.1" in await resolve("localhost", SECONDS_MAX)


@pytest.mark.asyncio
async def test_slow_result_serves_attempts_until_the_next_lookup_ends(dns: SlowDns) -> None:
    await time_out()
    dns.finish()
    dns.address = "127.0.0.2"
    assert await resolve("a.test", SHORT) == await resolve("a.test") == ["127.0.0.1"]
    dns.finish()
    assert await resolve("a.test", SHORT) == ["127.0.0.2"]
    dns.address = None
    dns.finish()
    await time_out()


@pytest.mark.asyncio
async def test_recovered_resolver_overrules_a_slow_result(dns: SlowDns, monkeypatch) -> None:
    monkeypatch.setattr(lookups, "GRACE_SECONDS", NEVER)
    await time_out()
    dns.finish()
    dns.is_slow = False
    dns.address = "127.0.0.2"
    assert await resolve("a.test") == ["127.0.0.2"]


@pytest.mark.asyncio
async def test_fast_result_is_not_reused(dns: SlowDns, monkeypatch) -> None:
    monkeypatch.setattr(lookups, "SLOW_SECONDS", NEVER)
    dns.is_slow = False
    await resolve("a.test")
    dns.is_slow = True
    with pytest.raises(LookupTimeoutError):
        look_up("a.test").result(NEVER)


@pytest.mark.asyncio
async def test_slow_result_expires(dns: SlowDns, monkeypatch) -> None:
    await time_out()
    dns.finish()
    monkeypatch.setattr(lookups, "RESULT_SECONDS_MAX", 0)
    await time_out()
    assert not lookups._succeeded


@pytest.mark.asyncio
async def test_failure_to_start_a_thread_fails_only_that_attempt(monkeypatch) -> None:
    with monkeypatch.context() as patches:
        patches.setattr(_thread, "start_new_thread", Mock(side_effect=RuntimeError("can't start new thread")))
        with pytest.raises(OSError, match="cannot start the DNS lookup"):
            await resolve("localhost")
    assert await resolve("localhost", SECONDS_MAX)


@pytest.mark.asyncio
async def test_client_connects_after_a_slow_lookup(dns: SlowDns) -> None:
    async with FakeMember("a") as member, Client(f"a.test:{member.port}", dial_timeout=0.2) as kv:
        with pytest.raises(UnavailableError, match=rf"\({TIMED_OUT}.*\) \[UNAVAILABLE"):
            await kv._core.channel._pool.connect()
        dns.finish()
        assert (await kv.get("k", timeout=SECONDS_MAX)).text == "a"


@pytest.mark.asyncio
async def test_call_ends_at_its_timeout_while_a_lookup_hangs(dns: SlowDns) -> None:
    async with Client("a.test:1", timeout=SHORT, dial_timeout=NEVER) as kv:
        with pytest.raises(UnavailableError):
            await kv.get("k")


@pytest.mark.asyncio
async def test_client_names_an_invalid_host() -> None:
    async with Client("a..b:1", dial_timeout=NEVER) as kv:
        with pytest.raises(UnavailableError, match=r"a\.\.b:1 \(invalid host name"):
            await kv._core.channel._pool.connect()


@pytest.mark.asyncio
async def test_kvctl_ends_at_its_timeout_and_connects_after_a_slow_lookup(dns: SlowDns, capsys) -> None:
    async with FakeMember("a") as member:
        endpoints = [f"a.test:{member.port}"]
        with pytest.raises(transport.CallError, match="deadline exceeded"):
            read_with_kvctl(endpoints, SHORT, dial_timeout=NEVER)
        assert re.search(f"{TIMED_OUT}.*--dial-timeout.*--command-timeout", capsys.readouterr().out)
        dns.finish()
        assert await asyncio.to_thread(read_with_kvctl, endpoints) == b"a"


@pytest.mark.parametrize("first", ["a.test:1", "a..b:1"])
@pytest.mark.asyncio
async def test_kvctl_skips_a_hanging_or_invalid_name(dns: SlowDns, first: str) -> None:
    async with FakeMember("a") as member:
        assert await asyncio.to_thread(read_with_kvctl, [first, f"127.0.0.1:{member.port}"]) == b"a"


@pytest.mark.asyncio
async def test_kvctl_looks_up_slow_names_concurrently(dns: SlowDns) -> None:
    async with FakeMember("a") as member:
        endpoints = [f"a.test:{member.port}", "b.test:1"]
        read = asyncio.create_task(asyncio.to_thread(read_with_kvctl, endpoints, NEVER, NEVER))
        await eventually(lambda: len(dns.asked) == 2)
        dns.finish()
        assert await read == b"a"


@pytest.mark.parametrize("lookup_seconds", [2.5, 4.8])
@pytest.mark.parametrize("silent_count", [1, 2, 4])
def test_kvctl_returns_to_a_slow_name_before_its_timeout(lookup_seconds: float, silent_count: int, monkeypatch) -> None:
    now = 0.0

    def dial_target(target: transport.Target, timeout: float, deadline: float, *, is_last: bool) -> None:
        nonlocal now
        now += timeout
        if target.text != "a.test:1":
            assert not is_last, "the last target is used without waiting for its response"
            raise TimeoutError
        raise LookupTimeoutError if now < lookup_seconds else RuntimeError("dialed")

    monkeypatch.setattr(transport, "time", Mock(monotonic=lambda: now))
    monkeypatch.setattr(transport.Client, "wait", Mock())
    monkeypatch.setattr(transport.Client, "_dial", staticmethod(dial_target))
    with pytest.raises(RuntimeError, match="dialed"):
        read_with_kvctl(["a.test:1", *(f"{number}.test:1" for number in range(silent_count))], 5, dial_timeout=2)


@pytest.mark.asyncio
async def test_peer_is_dialed_after_a_slow_lookup(dns: SlowDns, monkeypatch) -> None:
    monkeypatch.setattr(limits, "PEER_DIAL_SECONDS", SHORT)
    monkeypatch.setattr(dial, "_connect", Mock(side_effect=OSError("dialed")))
    with pytest.raises(dial.UnreachableError, match=TIMED_OUT):
        await dial.http_get("http://a.test:1", "/", {}, Mock())
    dns.finish()
    with pytest.raises(dial.UnreachableError, match="dialed"):
        await dial.http_get("http://a.test:1", "/", {}, Mock())


@pytest.mark.asyncio
async def test_new_member_waits_for_a_lookup_as_long_as_for_the_member_list(dns: SlowDns, monkeypatch) -> None:
    monkeypatch.setattr(limits, "PEER_DIAL_SECONDS", 0)
    monkeypatch.setattr(dial, "_connect", connect := Mock(side_effect=OSError))
    fetching = asyncio.create_task(fetch_view(["http://a.test:1"], NEVER, Mock()))
    await time_out()
    dns.finish()
    await fetching
    assert connect.called


@not_on_windows("has no add_reader on its default event loop, and the server's listener needs it")
@pytest.mark.asyncio
async def test_slow_lookup_serves_consecutive_join_requests(dns: SlowDns, tmp_path: Path, monkeypatch) -> None:
    async with answering(tmp_path, TOKEN.verifier()) as (url, heard, _):
        url = url.replace("127.0.0.1", "a.test")
        monkeypatch.setattr(limits, "JOIN_CONNECT_SECONDS", SHORT)
        patient = asyncio.create_task(call(url, TOKEN, {"ask": "token"}, is_only_attempt=True))
        for _ in range(2):
            with pytest.raises(NoResponseError, match=TIMED_OUT):
                await call(url, TOKEN, {"ask": "standing"})
        monkeypatch.setattr(limits, "JOIN_CONNECT_SECONDS", SECONDS_MAX)
        dns.finish()
        await patient
        await call(url, TOKEN, {"ask": "standing"})
        await call(url, TOKEN, {"ask": "join"})
    assert [request["ask"] for request in heard] == ["token", "standing", "join"]


@pytest.mark.asyncio
async def test_peer_certificate_is_matched_while_other_lookups_hang(dns: SlowDns, monkeypatch) -> None:
    monkeypatch.setattr(socket, "gethostbyaddr", lambda _: dns.getaddrinfo("reverse.test", None) and ("", [], []))
    certificate = {"subjectAltName": (("DNS", "lost.test"), ("DNS", "localhost"))}
    async with asyncio.timeout(SECONDS_MAX):
        assert await hostnames.is_from(certificate, "127.0.0.1", hostnames.resolve)


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        if await reader.read(4096):
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")


@pytest.mark.parametrize("owner", ["socket", "loop", "loop's class"])
@pytest.mark.asyncio
async def test_replaced_getaddrinfo_resolves_endpoints_and_health_checks(dns: SlowDns, owner: str) -> None:
    dns.is_slow = False
    dns.address = None
    loop = asyncio.get_running_loop()

    def blocking(*arguments: object) -> list[tuple]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", ports[arguments[1]]))]

    @wraps(type(loop).getaddrinfo)
    async def on_loop(*arguments: object, **options: object) -> list[tuple]:
        return blocking(*arguments[-2:])

    target = {"socket": socket, "loop": loop, "loop's class": type(loop)}[owner]
    async with FakeMember("a") as member, await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        ports = {member.port: member.port, 1: server.sockets[0].getsockname()[1]}
        with patch.object(target, "getaddrinfo", blocking if target is socket else on_loop):
            for scheme in ("tcp", "http"):
                assert await NetworkCheck(f"{scheme}://a.test:1", "", NEVER).verify()
            async with Client(f"a.test:{member.port}") as kv:
                assert (await kv.get("k", timeout=SECONDS_MAX)).text == "a"


@pytest.mark.asyncio
async def test_timeout_of_a_loops_own_resolver_is_a_lookup_timeout() -> None:
    loop = asyncio.get_running_loop()
    with patch.object(loop, "getaddrinfo", lambda *arguments, **options: loop.create_future()):
        await time_out()


def test_uvloop_uses_the_shared_lookup(dns: SlowDns) -> None:
    pytest.importorskip("uvloop").run(time_out())


@pytest.mark.parametrize("scheme", ["tcp", "http"])
@pytest.mark.asyncio
async def test_health_checks_share_one_lookup(dns: SlowDns, scheme: str) -> None:
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        check = NetworkCheck(f"{scheme}://a.test:{port}", "", NEVER)
        checks = asyncio.gather(*(check.verify() for _ in range(3)))
        await eventually(lambda: len(look_up("a.test", port)._waiters) == 3 or len(dns.asked) > 1)
        dns.is_slow = False
        dns.finish()
        await checks
    assert dns.asked == ["a.test"]


@pytest.mark.parametrize("first", ["a.test:1", "a..b:1"])
@pytest.mark.asyncio
async def test_own_address_is_detected_despite_a_hanging_or_invalid_name(dns: SlowDns, first: str, monkeypatch) -> None:
    monkeypatch.setattr(own_address, "ipaddress", Mock(ip_address=lambda _: Mock(is_loopback=False)))
    async with asyncio.timeout(SECONDS_MAX):
        assert await own_address.wait_for_own_host(parse_endpoints([first, "127.0.0.1:1"])) == "127.0.0.1"


@pytest.mark.asyncio
async def test_sidecar_joins_a_running_lookup(dns: SlowDns) -> None:
    await time_out()
    with closing(HostResolver(Mock())) as names:
        (first_lookup,) = names.follow(["a.test"])
        await time_out()
        dns.finish()
        await first_lookup
    assert dns.asked == ["a.test"]


@pytest.mark.asyncio
async def test_sidecar_logs_an_unexpected_error_immediately(caplog) -> None:
    with closing(HostResolver(Mock(side_effect=RuntimeError("a bug")))) as names:
        names.follow(["localhost"])
        await eventually(lambda: "RuntimeError: a bug" in caplog.text)
    caplog.clear()


PATCH = "from gevent import monkey; monkey.patch_all()"

HANGING_LOOKUP = """
import _socket, asyncio, contextlib, os, time
from kvserver.system.dialing import resolve

parent, real = os.getpid(), _socket.getaddrinfo
_socket.getaddrinfo = lambda *arguments: time.sleep(600) if os.getpid() == parent else real(*arguments)
with contextlib.suppress(TimeoutError):
    assert not asyncio.run(resolve("localhost", 0.02))
"""

FORK = """
if not (child := os.fork()):
    asyncio.run(resolve("localhost", 30))
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
"""

OWN_RESOLVER = """
import asyncio, gevent, os, socket, time
from kvserver.system.dialing import resolve

gevent.config.resolver = "ares"
patched = socket.getaddrinfo
socket.getaddrinfo = lambda _, *arguments, **options: patched("127.0.0.1", *arguments, **options)
for _ in range(30):
    assert asyncio.run(resolve("a.test"))
while len(os.listdir("/proc/self/fd")) > 20:
    time.sleep(0.01)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "program",
    [
        pytest.param(HANGING_LOOKUP, id="exit"),
        pytest.param(HANGING_LOOKUP + FORK, id="fork", marks=needs_fork),
        pytest.param(PATCH + HANGING_LOOKUP + FORK, id="gevent", marks=needs_fork),
        pytest.param(PATCH + OWN_RESOLVER, id="gevent's descriptors", marks=needs_linux("/proc")),
    ],
)
def test_lookup_leaves_nothing_behind(program: str) -> None:
    if program.startswith(PATCH):
        pytest.importorskip("gevent")
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr


def test_child_of_a_fork_without_hooks_starts_its_own_lookup(dns: SlowDns, monkeypatch) -> None:
    inherited = look_up("a.test")
    monkeypatch.setattr(lookups, "os", Mock(getpid=lambda: os.getpid() + 1))
    assert look_up("a.test") is not inherited
