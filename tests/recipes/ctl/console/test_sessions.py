"""Sessions that end, consoles that share a host, and users whose roles cover only some keys."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from recipes import Client
from recipes.ctl.console import sessions
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.console.visitors import sign_in
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes, pytest.mark.one_server_suffices]


@pytest.fixture(scope="module", params=["etcd", "kvserver"])
def secured(request: pytest.FixtureRequest) -> Iterator[ServerProcess]:
    """A server where ann may use ``a/`` and ``c/``, and bob has no role. Each folder has a deleted key."""

    async def fill(endpoint: str) -> None:
        async with Client(endpoint, timeout=30) as kv:
            for user in ("root", "ann", "bob"):
                await kv.auth.add_user(user, f"{user}'s")
            await kv.auth.add_role("some")
            await kv.auth.grant_role("root", "root")
            await kv.auth.grant_role("ann", "some")
            for folder in ("a/", "c/"):
                await kv.auth.grant_permission("some", "readwrite", folder, prefix=True)
            for folder in "abc":
                await kv.put(f"{folder}/gone", "1")
            await kv.delete("", prefix=True)
            for folder in "abc":
                await kv.put(f"{folder}/kept", "needle")
            await kv.auth.enable()

    cheap = ["--bcrypt-cost=4"]
    with GenuineEtcd(release=newest(), args=cheap) if request.param == "etcd" else NodeProcess(args=cheap) as process:
        asyncio.run(fill(process.endpoint))
        yield process


@pytest_asyncio.fixture
async def console(secured: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Console]:
    monkeypatch.setattr(sessions, "SWEEP_SECONDS", 0.01)
    async with Console(ClusterAccess((secured.endpoint,), timeout=30), Options(port=0, token="t0ken")) as served:
        yield served


async def test_idle_session_ends_with_its_stream_and_its_password(console: Console) -> None:
    ann, bob = await sign_in(console.url, "ann"), await sign_in(console.url, "bob")
    session = weakref.ref(next(iter(console._visitors._signed_in.values())))
    seen_at = session().seen_at
    reader, writer = await asyncio.open_connection("127.0.0.1", console.port)
    cookies = "; ".join(map("=".join, ann.cookies.items()))
    writer.write(f"GET /events?view=old:/keys HTTP/1.0\r\nHost: 127.0.0.1\r\nCookie: {cookies}\r\n\r\n".encode())
    await reader.readuntil(b"regions")
    assert session().seen_at == seen_at
    session().seen_at -= sessions.IDLE_SECONDS_MAX + 1
    assert (await reader.read()).endswith(b'data: {"signedOut": true}\n\n')
    writer.close()
    await ann.get("/keys")
    assert (ann.status, "Your session has expired" in ann.text) == (401, True)
    await bob.get("/users")
    assert bob.status == 200
    await eventually(lambda: (gc.collect(), session())[1] is None)


async def test_expired_session_is_refused_before_it_is_closed(
    console: Console, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "SWEEP_SECONDS", 3600)
    ann = await sign_in(console.url, "ann")
    (session,) = console._visitors._signed_in.values()
    for idle, status in ((-60, 200), (-60, 200), (1, 401)):
        session.seen_at -= sessions.IDLE_SECONDS_MAX + idle
        await ann.get("/keys")
        assert ann.status == status


async def test_least_recently_used_session_makes_room(console: Console, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 2)
    ann, bob = await sign_in(console.url, "ann"), await sign_in(console.url, "bob")
    await ann.get("/keys")
    await sign_in(console.url, "root")
    await asyncio.gather(ann.get("/keys"), bob.get("/keys"))
    assert (ann.status, bob.status) == (200, 401)


async def test_cookies_differ_for_each_port_that_the_browser_uses(console: Console) -> None:
    browser = FormClient(console.url)
    for port in (1001, 1002):
        await browser.get("/?token=t0ken", Host=f"localhost:{port}")
    assert len([name for name in browser.cookies if name.endswith("-access")]) == 2


async def test_user_without_roles_is_not_told_that_the_store_is_empty(console: Console) -> None:
    bob = await sign_in(console.url, "bob")
    assert "None of your roles lets you read a key" in bob.text
    assert "yet" not in bob.text
    await bob.get("/search?for=needle")
    assert bob.status == 403


async def test_search_and_deleted_keys_cover_what_the_user_may_read(console: Console) -> None:
    ann = await sign_in(console.url, "ann")
    for start, keys in (("", ["a/kept", "c/kept"]), ("a/l", ["c/kept"]), ("d", [])):
        await ann.get(f"/search?for=needle&from={start}")
        assert (ann.status, ann.links("/keys?key=")) == (200, [f"/keys?key={key}" for key in keys])
    await ann.get("/keys/deleted")
    assert [f"{folder}/gone" in ann.text for folder in "abc"] == [True, False, True]
    await ann.get(ann.link("/keys/undelete"))
    await ann.press("Restore")
    assert "Restored 2 keys." in ann.text
