"""Alerts, confirmations and messages name the right thing."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from functools import partial

import pytest

from recipes import Client, Lock, Queue, Service
from recipes.client.cluster import Cluster, Member
from recipes.ctl.inventory.alerts import monitor as monitors
from recipes.ctl.inventory.alerts.cluster_alerts import LAG_ENTRIES, alerts
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.monitor import Monitor
from recipes.ctl.inventory.cron.stored_schedules import last_call
from recipes.discovery.keys import requested_status_key
from recipes.errors import UnavailableError
from recipes.jobs.schedules.record import Definition, ScheduleRecord, parse_time
from recipes.testing import EmbeddedCluster, EmbeddedNode
from tests.recipes.ctl.admin.commands import Kvctl, kvctl
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.console.samples import reading
from tests.recipes.ctl.console.visitors import own_node, visitor
from tests.support.processes import refusing_port
from tests.support.waiting import eventually

__all__ = ["kvctl", "own_node", "visitor"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.mark.parametrize(
    ("is_learner", "process", "level", "what"),
    [
        (False, "not started", "bad", "http://127.0.0.1:1 was added, but has not started"),
        (True, "not started", "info", "The learner http://127.0.0.1:1 has not joined yet"),
        (True, "catching up", "info", "new is a learner"),
        (True, "dead", "warn", "The learner new is not responding"),
    ],
)
async def test_silent_member_is_described_by_its_own_state(
    node: EmbeddedNode, monkeypatch: pytest.MonkeyPatch, is_learner: bool, process: str, level: str, what: str
) -> None:
    read_members, read = Cluster.members, Monitor._read
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1] if process == "catching up" else refusing_port()
        urls = () if process == "not started" else (f"http://127.0.0.1:{port}",)
        new = Member(7, "new" if urls else "", ("http://127.0.0.1:1",), urls, is_learner)

        async def members(self: Cluster, *, timeout: float | None = None) -> tuple[Member, ...]:
            return *await read_members(self, timeout=timeout), new

        async def read_without_waiting(self: Monitor, member: Member) -> monitors.MemberState:
            if member is new and urls:
                return monitors.MemberState(new, None, 0.0, "no response", urls[0])
            return await read(self, member)

        monkeypatch.setattr(Cluster, "members", members)
        monkeypatch.setattr(Monitor, "_read", read_without_waiting)
        monitor = Monitor(ClusterAccess((node.endpoint,), timeout=30))
        try:
            await monitor.refresh()
        finally:
            await monitor.close()
    # Another running voter keeps the quorum. Without one, the new member would count as only out of reach.
    found = alerts([*monitor.readings, reading(8, 8)], [])
    assert [(one.level, one.what) for one in found if one.kind != "two_members"] == [(level, what)]


async def test_member_that_refuses_a_sign_in_for_lack_of_a_leader_is_running(monkeypatch: pytest.MonkeyPatch) -> None:
    async def members(self: Cluster, *, timeout: float | None = None) -> None:
        raise UnavailableError("no server reached")

    async def read(self: Monitor, member: Member) -> monitors.MemberState:
        (url,) = member.client_urls
        return monitors.MemberState(
            member, None, 0.0, "etcdserver: no leader" if url == "127.0.0.1:1" else "refused", url
        )

    monkeypatch.setattr(Cluster, "members", members)
    monkeypatch.setattr(Monitor, "_read", read)
    monitor = Monitor(ClusterAccess(("127.0.0.1:1", "127.0.0.1:2")))
    await monitor.refresh()
    await monitor.close()
    assert [one.what for one in alerts(monitor.readings, []) if one.level == "bad"] == [
        "The cluster has no leader",
        "127.0.0.1:2 is not responding",
    ]


async def test_member_whose_addition_cost_the_quorum_is_named(
    own_node: EmbeddedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitors, "RESPONSE_SECONDS_MAX", 1.5)
    earlier, later = (Monitor(ClusterAccess((own_node.endpoint,), timeout=30)) for _ in range(2))

    async def names_the_new_member(monitor: Monitor) -> bool:
        await monitor.refresh()
        return any("was added, but has not started" in one.what for one in alerts(monitor.readings, []))

    try:
        await earlier.refresh()
        async with Client(own_node.endpoint, timeout=30) as kv:
            await kv.cluster.add_member(f"http://127.0.0.1:{refusing_port()}")
        await asyncio.gather(*(eventually(partial(names_the_new_member, one)) for one in (earlier, later)))
    finally:
        await asyncio.gather(earlier.close(), later.close())


@pytest.mark.parametrize("running", [1, 2])
async def test_removal_of_a_member_is_advised_only_with_a_quorum(running: int) -> None:
    new = monitors.MemberState(Member(7, "", ("http://127.0.0.1:1",), (), False), None, 0.0, "no response", "")
    leader_id = 1 if running == 2 else 0
    found = alerts([*(reading(number + 1, leader_id) for number in range(running)), new], [])
    (advice,) = (one.advice for one in found if one.kind == "member_down")
    assert ("remove the member 7" in advice) == (running == 2)


async def test_learner_that_is_behind_raises_no_alert() -> None:
    leader, learner = reading(1, 1), reading(2, 1, is_spare=True)
    leader = replace(
        leader, status=replace(leader.status, raft_index=9 * LAG_ENTRIES, raft_applied_index=9 * LAG_ENTRIES)
    )
    assert [one.level for one in alerts([leader, learner], [])] == ["info"]


@pytest.mark.processes
@pytest.mark.release
async def test_running_member_is_not_blamed_when_nobody_can_sign_in(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitors, "RESPONSE_SECONDS_MAX", 1.5)
    async with EmbeddedCluster(2, flags=["--bcrypt-cost=4"]) as cluster:
        async with cluster.client() as kv:
            await kv.auth.add_user("root", "pw")
            await kv.auth.grant_role("root", "root")
            await kv.auth.enable()
        running, dead = cluster.members
        dead.kill()
        monitor = Monitor(ClusterAccess(cluster.endpoints, user="root", password="pw"))

        async def blames_only_the_dead() -> bool:
            await monitor.refresh()
            found = [one.what for one in alerts(monitor.readings, []) if one.level == "bad"]
            return found[:1] == ["The cluster has no leader"] and [running.endpoint in one for one in found[1:]] == [
                False
            ]

        try:
            await eventually(blames_only_the_dead)
        finally:
            await monitor.close()


async def test_service_that_stopped_while_drained_is_listed_until_it_is_brought_back(
    kv: Client, ann: FormClient, kvctl: Kvctl, namespace: str
) -> None:
    await kv.put(requested_status_key("billing", "10.0.0.5:80"), "draining")
    await kv.put(requested_status_key("unknown", "10.0.0.5:80"), "nonsense")
    assert (await kvctl("services")).split()[3:] == ["billing", "0", "0"]
    await ann.get(f"/services?in={namespace}")
    assert "billing stopped while out of rotation" in ann.text
    await ann.get(ann.link(f"/services?in={namespace}&service=billing"))
    await ann.press("Bring back")
    assert "is not running" in ann.text
    assert "billing" not in await kvctl("services")


async def test_schedule_shows_a_call_that_was_run_by_hand(endpoint: str, ann: FormClient, namespace: str) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace)
    has_run = asyncio.Event()

    @svc.task(timeout=30)
    async def invoice() -> None:
        has_run.set()

    async with svc:
        before = await invoice.schedule("yearly", "0 0 29 2 *")
        page = f"/timetables?in={namespace}&job=shop.invoice/yearly"

        async def can_run() -> bool:
            return "Run now" in await ann.get(page)

        await eventually(can_run)
        assert "not run yet" in ann.text
        await ann.press("Run now")
        await ann.press("Run it")
        await has_run.wait()
        assert ("not run yet" in ann.text, "manual" in ann.text) == (False, True)
        assert await invoice.schedules() == [before]


async def test_latest_call_of_a_schedule_is_the_last_one() -> None:
    noon = parse_time("2030-01-01T12:00:00Z")
    record = ScheduleRecord(
        Definition(60, "UTC", "{}"), noon, noon, "scheduled", "2030-01-01T11:59:59.900000Z", "manual"
    )
    assert last_call(record)[1] == "scheduled"
    assert last_call(replace(record, manual_time="2030-01-01T12:00:00.100000Z"))[1] == "manual"


async def test_waiter_is_removed_only_after_a_confirmation_that_names_it(
    kv: Client, ann: FormClient, namespace: str
) -> None:
    async with Lock(kv, "a", ttl=30):
        lease = await kv.grant_lease(600)
        await kv.put(f"a/{lease:x}", "the waiter", lease=lease)
        await ann.get(f"/locks?in={namespace}&lock=a")
        await ann.press("Remove waiter")
        assert ("The waiter is the waiter" in ann.text, (await kv.range("a/", prefix=True)).count) == (True, 2)
    await ann.press("Remove waiter")
    await kv.revoke_lease(lease)
    assert 'class="problem" role="alert">The waiter has acquired the lock' in ann.body


async def test_drop_names_its_item_and_a_repeat_is_no_success(kv: Client, ann: FormClient, namespace: str) -> None:
    queue = Queue(kv, "mail", max_tries=1)
    await queue.put("to ada", id="letter")
    async with queue.consumer(ttl=30) as jobs:
        await (await jobs.claim(timeout=30)).nack("no")
    await ann.get(f"/queues?in={namespace}&queue=mail")
    retry = dict(ann.buttons())["Retry"]
    await ann.press("Drop")
    assert ("Drop the item letter of mail?" in ann.text, "to ada" in ann.text) == (True, True)
    await ann.press("Drop it")
    assert 'class="notice" role="status">1 item dropped' in ann.body
    await ann.send(retry)
    assert 'class="problem" role="alert">0 items requeued' in ann.body


async def test_pause_of_an_unknown_queue_asks_first(kv: Client, ann: FormClient, namespace: str) -> None:
    await ann.get(f"/queues?in={namespace}&queue=mial")
    await ann.press("Pause")
    assert "no items and no consumers" in ann.text
    assert not await kv.range("queues/", prefix=True)
    await ann.press("Pause anyway")
    assert "Paused mial." in ann.text


@pytest.mark.parametrize("queue", ["", "mail"])
async def test_job_id_with_a_slash_is_not_found(kv: Client, ann: FormClient, namespace: str, queue: str) -> None:
    await Queue(kv, "mail").put("to ada")
    await ann.get(f"/queues/jobs?in={namespace}&queue={queue}&id=a/b")
    assert (ann.status, "was not found" in ann.text) == (200, True)


async def test_permission_is_revoked_only_as_it_was_shown(own_node: EmbeddedNode, visitor: FormClient) -> None:
    async with Client(own_node.endpoint, timeout=30) as kv:
        await kv.auth.add_role("web")
        await kv.auth.grant_permission("web", "read", "app/", prefix=True)
        assert '<option value="root">' in await visitor.get("/users")
        await visitor.press("Revoke")
        assert "read everything that begins with app/" in visitor.text
        await kv.auth.grant_permission("web", "readwrite", "app/", prefix=True)
        await visitor.press("Revoke")
        assert (visitor.status, len(await kv.auth.permissions("web"))) == (409, 1)
        await visitor.press("Revoke")
        assert not await kv.auth.permissions("web")
