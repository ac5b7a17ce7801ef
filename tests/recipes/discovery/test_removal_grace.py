"""What a view does with the removals that it has missed during an outage."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from recipes import Client, Registry, Session, SessionState
from recipes._core.mirror import prefix_mirror
from recipes.discovery import removal_grace
from recipes.errors import NoInstanceError
from recipes.testing import FaultProxy, compact
from tests.recipes.discovery.both_apis import both_apis, entered
from tests.support.platforms import needs_fork
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


class Fleet:
    """Instances with leased records, and a link to the cluster that can be cut."""

    def __init__(self, kv: Client, session: Session, link: FaultProxy) -> None:
        self.kv = kv
        self.session = session
        self.link = link

    async def add(self, name: str, **fields: object) -> None:
        await self.kv.put(f"services/web/{name}", {"address": f"{name}:1", **fields}, lease=self.session)

    async def remove(self, names: str) -> None:
        for name in names:
            await self.kv.delete(f"services/web/{name}")

    @asynccontextmanager
    async def outage(self, view: Any) -> AsyncIterator[None]:
        self.link.cut()
        await eventually(lambda: view.stale_seconds)
        yield
        self.link.restore()


@pytest_asyncio.fixture
async def fleet(kv: Client, endpoint: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setattr(removal_grace, "GRACE_SECONDS", 600)
    monkeypatch.setattr(removal_grace, "SETTLE_SECONDS", 600)
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 1e6)
    async with Session(kv, ttl=60) as session, FaultProxy(endpoint) as link:
        fleet = Fleet(kv, session, link)
        for name in "abc":
            await fleet.add(name)
        yield fleet


@pytest_asyncio.fixture
async def view(api: Any, fleet: Fleet, namespace: str) -> AsyncIterator[Any]:
    svc = api.Service("orders", endpoints=fleet.link.endpoint, namespace=namespace)
    view = svc.discover("web")
    async with entered(svc):
        await lists(view, "abc")
        yield view


async def lists(view: Any, names: str) -> None:
    await eventually(lambda: "".join(instance.id for instance in view.instances) == names)


@both_apis
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_missed_removal_waits_but_a_live_one_does_not(fleet: Fleet, view: Any, is_compacted: bool) -> None:
    changes = []
    view.on_change(lambda change: changes.append((change.kind, change.instance.id)))
    async with fleet.outage(view):
        await fleet.remove("ab")
        await fleet.add("d")
        if is_compacted:
            await compact(fleet.kv)
    await lists(view, "abcd")
    await fleet.add("a")
    await fleet.remove("ca")
    await lists(view, "bd")
    await eventually(lambda: changes == [("added", "d"), ("removed", "c"), ("removed", "a")])


@both_apis
async def test_instance_is_removed_after_the_grace_period(
    fleet: Fleet, view: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removal_grace, "GRACE_SECONDS", 0.05)
    async with fleet.outage(view):
        await fleet.remove("ab")
        await fleet.add("b")
    await lists(view, "bc")


@both_apis
async def test_drained_replaced_and_unleased_instances_get_no_grace(fleet: Fleet, view: Any) -> None:
    async with fleet.outage(view):
        await fleet.add("a", status="draining")
        await fleet.add("d", address="b:1")
        await fleet.kv.put("services/web/c", {"address": "c:1"})
        await fleet.remove("abc")
    await lists(view, "d")


async def test_overdue_renewal_reveals_a_stall_that_breaks_no_connection(
    fleet: Fleet, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.client.transport.keepalive.CATCH_UP_SECONDS", 600)
    async with (
        Client(fleet.link.endpoint, namespace=namespace) as kv,
        Registry(kv).discover("web") as view,
        Session(kv, ttl=4) as session,
    ):
        states: list[SessionState] = []
        session.add_listener(states.append)
        fleet.link.freeze()
        await fleet.remove("a")
        await fleet.add("d")
        await eventually(lambda: SessionState.SUSPENDED in states)
        fleet.link.restore()
        await lists(view, "abcd")


async def test_cached_instances_get_the_grace_period(
    fleet: Fleet, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = tmp_path / "web.json"
    async with Registry(fleet.kv).discover("web", cache=cache):
        fleet.link.cut()
    await fleet.remove("abc")
    await fleet.add("d")
    monkeypatch.setattr(prefix_mirror, "CACHED_START_SECONDS", 0.01)
    async with (
        Client(fleet.link.endpoint, namespace=namespace) as kv,
        Registry(kv).discover("web", cache=cache) as view,
    ):
        fleet.link.restore()
        await lists(view, "abcd")
    assert "a:1" in cache.read_text()


FORKS_DURING_THE_GRACE_PERIOD = """
import asyncio, os, sys
from recipes.discovery import removal_grace
from recipes.sync import Client, Registry, Session
from recipes.sync.bridge import call, run

async def read():
    return view.instances

removal_grace.GRACE_SECONDS = 600
with Client(sys.argv[1], namespace=sys.argv[2], timeout=60) as kv, Session(kv, ttl=60) as session:
    kv.put("services/web/a", {"address": "a:1"}, lease=session)
    with Registry(kv).discover("web") as view:
        mirror = view._inner._mirror
        call(mirror._subscription.pause)
        kv.delete("services/web/a")
        run(mirror.resync())
        removal_grace.GRACE_SECONDS = 0.05
        if not (child := os.fork()):
            asyncio.run(read())  # the view must resume on the background loop, not on this one
            view.wait_for(lambda view: not view.instances, timeout=60)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        assert view.pick().id == "a"
"""


@needs_fork
async def test_grace_period_ends_in_a_forked_child(endpoint: str, namespace: str) -> None:
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", FORKS_DURING_THE_GRACE_PERIOD, endpoint, namespace
    )
    assert await program.wait() == 0


@both_apis
async def test_missing_instance_is_a_last_resort_once_most_are_registered_again(
    fleet: Fleet, view: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removal_grace, "SETTLE_SECONDS", 0.3)
    await fleet.add("c", tags=["gpu"])
    await eventually(lambda: view.instances[2].tags)
    async with fleet.outage(view):
        await fleet.remove("abc")
    await eventually(lambda: not view.stale_seconds)
    await fleet.add("a", version="2")
    await eventually(lambda: view.instances[0].version == "2")
    assert len(view.instances) == 3
    await fleet.add("b")
    await lists(view, "ab")
    assert {view.pick().id for _ in range(6)} == {"a", "b"}
    assert view.pick(exclude=view.available[:1]).id == "b"
    assert view.pick(exclude=view.available).id == "c"
    assert view.pick(tags=["gpu"]).id == "c"
    await fleet.add("c", tags=["gpu"], status="draining")
    await lists(view, "abc")
    with pytest.raises(NoInstanceError):
        view.pick(tags=["gpu"])
