"""What operators do in the console: members, history, copies, users; and the search."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from recipes import Client, Put
from recipes.client.maintenance import DIGEST_BYTES
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.errors import CompactedError
from tests.recipes.ctl.console.form_client import FormClient
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess, free_port

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes, pytest.mark.one_server_suffices]


@pytest.fixture(params=["etcd", "kvserver"])
def server(request: pytest.FixtureRequest) -> Iterator[ServerProcess]:
    """A server for one test: a member or a user that it leaves would disturb the next."""
    own = GenuineEtcd(release=newest(), args=["--unsafe-no-fsync"]) if request.param == "etcd" else NodeProcess()
    with own as process:
        yield process


@pytest_asyncio.fixture
async def root(server: ServerProcess) -> AsyncIterator[FormClient]:
    async with Console(ClusterAccess((server.endpoint,), timeout=30), Options(port=0)) as console:
        yield FormClient(console.url)


@pytest_asyncio.fixture
async def store(server: ServerProcess) -> AsyncIterator[Client]:
    async with Client(server.endpoint, timeout=30) as client:
        yield client


async def test_console_adds_and_removes_a_cluster_member(root: FormClient) -> None:
    await root.get("/members")
    peer = f"http://127.0.0.1:{free_port()}"
    form = next(form for form in root.forms("/members") if "member" not in form.fields)
    await root.send(form, do="add", name="m2", urls=peer, learner="yes")
    assert f"m2={peer}" in root.text
    assert "--initial-cluster-state existing" in root.text
    await root.get("/members")
    assert "not started yet" in root.text
    form = next(form for form in root.forms("/members") if f"{form.fields.get('member')} not started" in root.text)
    await root.send(form, do="remove")
    assert "from the cluster?" in root.text
    await root.send(root.form("/members"), sure="m1")
    assert "The name does not match" in root.text
    await root.send(root.form("/members"), sure=form.fields["member"])
    assert "Removed " in root.text
    assert "not started yet" not in root.text


async def test_console_defragments_compacts_and_downloads_a_valid_snapshot(root: FormClient, store: Client) -> None:
    first = (await store.put("k", "1")).revision
    newest_revision = (await store.put("k", "2")).revision
    await root.get("/members")
    forms = root.forms("/members")
    await root.send(next(form for form in forms if "member" in form.fields), do="defragment")
    await root.send(root.form("/members"))
    assert "Defragmented " in root.text
    await root.send(forms[-1], do="compact", revision=str(newest_revision))
    assert "Compact all history before" in root.text
    assert await store.get("k", revision=first) is not None
    await root.send(root.form("/members"))
    assert "History now starts at revision" in root.text
    with pytest.raises(CompactedError):
        await store.get("k", revision=first)
    copy = await root.download(root.link("/members/snapshot"))
    assert hashlib.sha256(copy[:-DIGEST_BYTES]).digest() == copy[-DIGEST_BYTES:]


async def test_console_key_search_is_paginated(root: FormClient, store: Client) -> None:
    for start in range(0, 300, 100):
        await store.txn(
            then=[Put(f"many/{number:03d}", f"value of <b>{number}</b>") for number in range(start, start + 100)]
        )
    await root.get("/search?for=VALUE+OF&below=many/")
    seen: list[str] = []
    while True:
        seen += root.links("/keys?key=many/")
        if "Continue" not in root.text:
            break
        await root.get(root.link("/search?for"))
    assert seen == [f"/keys?key=many/{number:03d}" for number in range(300)]
    assert "Finished searching 300 keys" in root.text
    await root.get("/search?for=%3Cb%3E7%3C&below=many/")
    assert root.links("/keys?key=many/") == ["/keys?key=many/007"]


async def test_console_refuses_root_without_a_password(root: FormClient, store: Client) -> None:
    await root.get("/users")
    assert "Enter a password for root" in await root.press("Add", user="root", password="")
    assert not await store.auth.users()


async def test_console_asks_before_it_grants_all_keys(root: FormClient, store: Client) -> None:
    await store.auth.add_role("app")
    await root.get("/users")
    assert "Let the role app read every key?" in await root.press("Grant", role="app", access="read", keys="")
    assert not await store.auth.permissions("app")
    await root.press("Grant all keys")
    assert "app read every key" in root.text


async def test_console_keeps_the_draft_of_a_duplicate_user(root: FormClient, store: Client) -> None:
    await store.auth.add_user("ann", "old")
    await root.get("/users")
    await root.press("Add", user="ann", password="hunt3r")
    assert (root.status, "already exists" in root.text) == (409, True)
    assert '<input name="user" value="ann"' in root.body
    assert "hunt3r" not in root.body


async def test_console_sets_a_password_as_typed_and_asks_for_it_once_auth_is_enabled(
    root: FormClient, store: Client
) -> None:
    await store.auth.add_user("root", "old")
    await store.auth.grant_role("root", "root")
    await root.get("/users?user=root")
    await root.press("Change password", password=" new ")
    await root.get("/users")
    await root.press("Enable authentication")
    await root.press("Enable authentication", sure="users")
    await root.get("/")
    assert (root.status, "unreachable" in root.text) == (401, False)
    await root.press("Sign in", user="root", password=" new ")
    assert root.status == 200


async def test_console_keeps_drafts_during_an_outage(server: ServerProcess, store: Client) -> None:
    await store.put("app", "{}")
    async with Console(ClusterAccess((server.endpoint,), timeout=2), Options(port=0)) as console:
        tabs = [FormClient(console.url) for _ in range(3)]
        for tab, path in zip(tabs, ("/keys/edit?key=app", "/configurations/publish?key=app", "/users"), strict=True):
            await tab.get(path)
        await asyncio.to_thread(server.stop)
        await asyncio.gather(
            tabs[0].press("Preview changes", value="[111]"),
            tabs[1].press("Preview changes", document="[111]"),
            tabs[2].press("Add", user="[111]"),
        )
        for tab in tabs:
            assert tab.status == 503
            assert "[111]" in tab.forms()[0].fields.values()
        assert "The cluster is unreachable" in tabs[0].text


async def test_console_manages_users_and_roles_before_auth_is_enabled(root: FormClient) -> None:
    await root.get("/users")
    assert "First create a user root" in root.text
    for fields in (
        {"do": "add role", "role": "root"},
        {"do": "add role", "role": "app"},
        {"do": "allow", "role": "app", "access": "read", "keys": "app/", "whole": "yes"},
        {"do": "add user", "user": "root", "password": "r", "role": "root"},
        {"do": "add user", "user": "ann", "password": "a", "role": ""},
        {"do": "give role", "user": "ann", "role": "app"},
    ):
        await root.send(root.form("/users"), **fields)
        assert root.status == 200, root.text
    await root.get("/users")
    assert "app read everything that begins with app/" in root.text
    await root.send(root.form("/users"), do="enable")
    await root.send(root.form("/users"), sure="users")
    assert root.status == 401
    await root.send(root.form("/sign-in"), user="root", password="r")
    await root.get("/users")
    await root.send(root.form("/users"), do="disable")
    await root.send(root.form("/users"), sure="everybody")
    await root.get("/users")
    assert "Anyone who can reach the cluster" in root.text
    for fields in ({"do": "delete user", "user": "ann"}, {"do": "delete role", "role": "app"}):
        await root.send(root.form("/users"), **fields)
        await root.send(root.form("/users"), sure=fields.get("user") or fields["role"])
        assert "Deleted " in root.text
