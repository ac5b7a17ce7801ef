"""When the monitor reads the member list, and how it describes the members that do not respond."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

from kvserver.proto.healing_pb2 import ReportResponse
from recipes.client.cluster import Member
from recipes.ctl.inventory.alerts import monitor as monitors
from recipes.ctl.inventory.alerts.cluster_alerts import LAG_ENTRIES, alerts
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.monitor import MEMBERS_SECONDS, Monitor
from recipes.errors import UnavailableError
from tests.recipes.ctl.console.samples import reading
from tests.support.processes import free_port

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


class FakeCluster:
    """Takes the place of the monitor's connection. At first it has one voter, which leads.

    Attributes:
        members: The member list.
        statuses: The status of each member that responds, by its URL.
        list_members: The request for the member list, which needs a leader.
        list_locally: The request for one member's own copy of the list.
        status_requests: The number of status requests so far.
    """

    endpoint = ClusterAccess(()).endpoint

    def __init__(self, sockets):
        self._sockets = sockets
        self.members = []
        self.statuses = {}
        self.list_members = AsyncMock(side_effect=lambda timeout: tuple(self.members))
        self.list_locally = AsyncMock(side_effect=lambda rpc, timeout: tuple(self.members))
        self.status_requests = 0
        self.now = 1000.0
        self.endpoints = self.add().client_urls
        self.statuses[self.endpoints[0]] = reading(1, 1).status

    def add(self, *, is_learner=False, has_started=True, is_listening=False):
        """Add a member that reports no status."""
        port = free_port()
        if is_listening:
            self._sockets.enter_context(socket.create_server(("127.0.0.1", port)))
        urls = (f"http://127.0.0.1:{port}",)
        number = len(self.members) + 1
        member = Member(number, f"m{number}", urls, urls, is_learner)
        self.members.append(member if has_started else replace(member, name="", client_urls=()))
        return self.members[-1]

    def lose_leader(self):
        self.statuses[self.endpoints[0]] = reading(1, 0).status
        self.list_members.side_effect = UnavailableError("no leader")

    def client(self, url=None):
        async def status(timeout):
            self.status_requests += 1
            if url not in self.statuses:
                raise UnavailableError("connection refused")
            return self.statuses[url]

        cluster, maintenance = SimpleNamespace(members=self.list_members), SimpleNamespace(status=status)
        return SimpleNamespace(cluster=cluster, maintenance=maintenance, rpc=url, close=AsyncMock())


@pytest.fixture
def cluster(monkeypatch):
    with ExitStack() as sockets:
        fake = FakeCluster(sockets)
        monkeypatch.setattr(monitors, "now", lambda: fake.now)
        monkeypatch.setattr(monitors, "read_local_members", fake.list_locally)
        monkeypatch.setattr(Monitor, "_fetch_release", AsyncMock(return_value=""))
        yield fake


@pytest_asyncio.fixture
async def monitor(cluster):
    """A monitor that has polled once, and polls again only when the test says so."""
    monitor = Monitor(cluster)
    await monitor.refresh()
    yield monitor
    await monitor.close()


@pytest.mark.parametrize(("seconds", "is_listed"), [(MEMBERS_SECONDS - 1, False), (MEMBERS_SECONDS, True)])
async def test_member_list_of_a_stable_cluster_is_read_at_intervals(cluster, monitor, seconds, is_listed):
    cluster.add()
    cluster.now += seconds
    await monitor._poll()
    assert len(monitor.readings) == (2 if is_listed else 1)


async def test_member_list_is_read_at_every_poll_until_a_new_member_has_started(cluster, monitor):
    new = cluster.add(has_started=False)
    await monitor.refresh()
    cluster.members[-1] = replace(new, name="m2", client_urls=new.peer_urls)
    await monitor._poll()
    assert [one.member.name for one in monitor.readings] == ["m1", "m2"]


async def test_member_list_of_a_self_healing_cluster_is_read_at_every_poll(cluster, monitor):
    monitor.healing = ReportResponse(size=3)
    cluster.add()
    await monitor._poll()
    assert len(monitor.readings) == 2


async def test_member_list_without_a_leader_comes_from_a_member(cluster, monitor):
    cluster.add()
    cluster.lose_leader()
    await monitor.refresh()
    assert [one.member for one in monitor.readings] == cluster.members


@pytest.mark.parametrize("state", ["has a leader", "same list", "list unavailable", "no response"])
async def test_members_are_polled_once_unless_their_list_has_changed(cluster, monitor, state):
    if state != "has a leader":
        cluster.lose_leader()
    if state == "list unavailable":
        cluster.list_locally.side_effect = UnavailableError("connection lost")
    if state == "no response":
        cluster.statuses.clear()
    cluster.status_requests = 0
    await monitor.refresh()
    assert cluster.status_requests == 1
    assert cluster.list_locally.called is (state in ("same list", "list unavailable"))


async def test_endpoint_of_an_unknown_member_counts_as_a_voter_without_an_id(cluster):
    cluster.lose_leader()
    cluster.statuses.clear()
    monitor = Monitor(cluster)
    await monitor.refresh()
    await monitor.close()
    (only,) = monitor.readings
    assert (only.member.id, only.member.is_learner, only.url) == (0, False, cluster.endpoints[0])


@pytest.mark.parametrize(
    ("process", "absence"),
    [
        ({"has_started": False}, "not started"),
        ({"has_started": False, "is_learner": True, "is_listening": True}, "not started"),
        ({}, "unreachable"),
        ({"is_listening": True}, "unreachable"),
        ({"is_learner": True}, "unreachable"),
        ({"is_learner": True, "is_listening": True}, "running, but not serving"),
    ],
    ids=str,
)
async def test_silent_member_is_shown_with_its_own_url_and_the_likely_cause(cluster, monitor, process, absence):
    new = cluster.add(**process)
    await monitor.refresh()
    (silent,) = (one for one in monitor.readings if one.member == new)
    assert (silent.absence, silent.url, silent.response_seconds) == (absence, new.peer_urls[0], 0)


async def test_learner_with_an_invalid_url_is_unreachable(cluster, monitor):
    cluster.members.append(Member(2, "m2", (), ("http://127.0.0.1:invalid",), True))
    await monitor.refresh()
    assert monitor.readings[-1].absence == "unreachable"


@pytest.mark.parametrize(("is_running", "first"), [(False, "cluster_unreachable"), (True, "no_leader")])
async def test_cluster_is_unreachable_only_if_no_voter_is_known_to_run(is_running, first):
    readings = [replace(reading(1, None), is_running=is_running), reading(2, None), reading(3, None)]
    assert alerts(readings, [])[0].kind == first


@pytest.mark.parametrize(("second_id", "quorum"), [(2, "2 of 2 members"), (0, "Most members")])
async def test_size_of_the_quorum_is_stated_only_if_the_member_list_is_known(second_id, quorum):
    assert quorum in alerts([reading(1, 0), reading(second_id, None)], [])[0].advice


@pytest.mark.parametrize(
    ("running", "level", "can_remove"), [(1, "bad", False), (2, "bad", True), (3, "bad", True), (4, "warn", True)]
)
async def test_voter_that_never_started_is_critical_unless_another_may_fail(running, level, can_remove):
    new = reading(7, None)
    new = replace(new, member=replace(new.member, client_urls=()))
    readings = [reading(number + 1, 1 if running > 1 else 0) for number in range(running)]
    (alert,) = (one for one in alerts([*readings, new], []) if one.kind == "member_down")
    assert (alert.level, "remove the member 7" in alert.advice) == (level, can_remove)


@pytest.mark.parametrize(
    ("leaders", "is_reported"),
    [([1], True), ([1, None], False), ([1, 1, None], True), ([1, 1, None, None, None], False)],
)
async def test_silent_learner_is_reported_only_if_most_voters_respond(leaders, is_reported):
    voters = [reading(number, leader) for number, leader in enumerate(leaders, 1)]
    kinds = [one.kind for one in alerts([*voters, reading(9, None, is_spare=True)], [])]
    assert ("learner_down" in kinds) is is_reported


@pytest.mark.parametrize(
    ("behind", "is_learner", "healing_size", "is_reported"),
    [
        (LAG_ENTRIES, False, 0, False),
        (LAG_ENTRIES + 1, False, 0, True),
        (LAG_ENTRIES + 1, True, 0, False),
        (LAG_ENTRIES + 1, True, 1, True),
    ],
)
async def test_lag_is_reported_for_voters_and_spares(behind, is_learner, healing_size, is_reported):
    leader, other = reading(1, 1), reading(2, 1, is_spare=is_learner)
    newest = other.status.raft_applied_index + behind
    leader = replace(leader, status=replace(leader.status, raft_index=newest, raft_applied_index=newest))
    kinds = [one.kind for one in alerts([leader, other], [], ReportResponse(size=healing_size))]
    assert ("member_behind" in kinds) is is_reported
