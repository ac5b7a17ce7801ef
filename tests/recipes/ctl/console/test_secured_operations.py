"""Users, roles and members: the console grants what it shows, and explains what the cluster rejects."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from recipes import Client
from recipes.client.cluster import Cluster
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts import monitor
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.testing import EmbeddedCluster
from tests.recipes.ctl.console.form_client import Form, FormClient
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes, pytest.mark.one_server_suffices]

CHEAP = ["--bcrypt-cost=4"]


async def enable_auth(endpoint: str) -> None:
    async with Client(endpoint, timeout=30) as kv:
        await kv.auth.add_user("root", "pw")
        await kv.auth.add_role("root")
        await kv.auth.grant_role("root", "root")
        await kv.auth.enable()


@pytest.fixture(scope="module", params=["etcd", "kvserver"])
def endpoint(request: pytest.FixtureRequest) -> Iterator[str]:
    with GenuineEtcd(release=newest(), args=CHEAP) if request.param == "etcd" else NodeProcess(args=CHEAP) as server:
        asyncio.run(enable_auth(server.endpoint))
        yield server.endpoint


@pytest_asyncio.fixture
async def root(endpoint: str) -> AsyncIterator[Client]:
    async with Client(endpoint, user="root", password="pw", timeout=30) as kv:
        yield kv


async def sign_in(console: Console, user: str) -> FormClient:
    person = FormClient(console.url)
    await person.get("/sign-in?next=/keys")
    await person.press("Sign in", user=user, password="pw")
    assert person.status == 200
    return person


async def submit(person: FormClient, path: str, **fields: str) -> str:
    await person.get(path)
    await person.send(Form(path, {"_xsrf": person.form(path).fields["_xsrf"]}), **fields)
    return person.text


async def add_user(root: Client, name: str) -> None:
    await root.auth.add_user(name, "pw")
    await root.auth.add_role(name)
    await root.auth.grant_role(name, name)


@pytest.mark.parametrize(("keys", "whole"), [("app/", {"whole": "yes"}), ("app", {}), ("", {"sure": "yes"})])
async def test_grant_adds_to_the_access_that_a_role_has(console: Console, root: Client, keys: str, whole: dict) -> None:
    admin = await sign_in(console, "root")
    await root.auth.add_role("granted")
    for access, expected in (("read", "read"), ("read", "read"), ("write", "readwrite"), ("read", "readwrite")):
        await submit(admin, "/users", do="allow", role="granted", access=access, keys=keys, **whole)
        assert [one.access for one in await root.auth.permissions("granted")] == [expected]
    await root.auth.delete_role("granted")


async def test_tree_of_a_narrow_role_has_exactly_its_keys(console: Console, root: Client) -> None:
    await add_user(root, "narrow")
    await root.auth.grant_permission("narrow", "read", "app", prefix=True)
    await root.auth.grant_permission("narrow", "read", "m/b", range_end="n/c")
    await root.auth.grant_permission("narrow", "read", "z/absent")
    for key in ("ap", "app", "app/x", "apple", "m/a", "m/b", "m/c/d", "n/b", "n/c", "z/other"):
        await root.put(key, "")
    person = await sign_in(console, "narrow")
    for folder, expected in (
        ("", ["app", "app/", "apple", "m/", "n/"]),
        ("m/", ["app", "app/", "apple", "m/", "m/b", "m/c/", "n/"]),
        ("n/", ["app", "app/", "apple", "m/", "n/", "n/b"]),
    ):
        body = await person.get(f"/keys?below={folder}")
        assert [part.partition('"')[0] for part in body.split('<li data-key="')[1:]] == expected


@pytest.mark.parametrize(
    ("path", "fields", "explanation"),
    [
        ("/users", {"do": "take role", "user": "root", "role": "root", "sure": "yes"}, "must exist and keep the role"),
        ("/users", {"do": "delete user", "user": "root", "sure": "root"}, "must exist and keep the role"),
        ("/users", {"do": "delete role", "role": "root", "sure": "root"}, "must exist and keep the role"),
        ("/members", {"do": "add", "name": "m2", "urls": "127.0.0.1"}, "with its scheme, host and port"),
    ],
    ids=["revoke root", "delete root", "delete its role", "peer URL"],
)
async def test_rejection_names_the_cause(console: Console, path: str, fields: dict, explanation: str) -> None:
    text = await submit(await sign_in(console, "root"), path, **fields)
    assert (explanation in text, "etcdserver" in text) == (True, False), text


@pytest.mark.parametrize("opens_a_page", [True, False])
async def test_session_of_a_deleted_user_stays_ended(console: Console, root: Client, opens_a_page: bool) -> None:
    if not opens_a_page and not console._visitors.anonymous.monitor.error:
        pytest.skip("this release of etcd reports its status without a login, so only a page notices the deletion")
    await root.auth.add_user("gone", "pw")
    person = await sign_in(console, "gone")
    (session,) = console._visitors._signed_in.values()
    await root.auth.delete_user("gone")
    if opens_a_page:
        await person.get("/keys")
        assert person.status == 401
    else:
        await eventually(lambda: session.has_expired)
    await root.auth.add_user("gone", "pw")
    await person.get("/keys")
    await root.auth.delete_user("gone")
    assert (person.status, "Your session has expired" in person.text) == (401, True)


async def test_leader_hands_over_before_its_removal_and_a_member_without_a_quorum_counts_as_responding(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    was_leader_at_removal = []
    original = Cluster.remove_member

    async def remove_member(self: Cluster, member: int) -> object:
        async with Client(next(one.endpoint for one in cluster.members if one.name == leader.name), timeout=30) as kv:
            was_leader_at_removal.append((await kv.maintenance.status()).is_leader)
        return await original(self, member)

    monkeypatch.setattr(Cluster, "remove_member", remove_member)
    async with EmbeddedCluster(3, flags=CHEAP) as cluster:
        access = ClusterAccess(cluster.endpoints, timeout=30)
        async with Console(access, Options(port=0)) as console:
            ann = FormClient(console.url)
            leader = console._visitors.anonymous.monitor.leader
            await submit(ann, "/members", do="remove", member=f"{leader.id:x}")
            assert "first transfers leadership" in ann.text
            await ann.press("Remove it", sure=leader.name)
            assert was_leader_at_removal == [False]
            assert (f"Removed {leader.name}" in ann.text, "There is no leader" in ann.text) == (True, False)
            assert console._visitors.anonymous.monitor.leader.id != leader.id

        survivor, other = (member for member in cluster.members if member.name != leader.name)
        await enable_auth(survivor.endpoint)
        other.kill()
        monkeypatch.setattr(monitor, "RESPONSE_SECONDS_MAX", 1.5)
        async with Console(access, Options(port=0)) as console:
            visitor = FormClient(console.url)

            async def reads_that_there_is_no_leader() -> bool:
                return "The cluster has no leader" in await visitor.get("/")

            await eventually(reads_that_there_is_no_leader)
            assert "No member responds" not in visitor.text
