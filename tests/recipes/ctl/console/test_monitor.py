"""What the console knows of the members while some of it cannot be asked."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace

import pytest
from tornado.httpserver import HTTPServer

from recipes.client.cluster import Cluster, Member
from recipes.ctl.console import server
from recipes.ctl.console.options import Options
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.monitor import MemberState, Monitor
from recipes.errors import DeadlineExceededError
from recipes.testing import EmbeddedCluster
from tests.recipes.ctl.console.form_client import FormClient
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def test_console_identifies_the_leader_even_if_the_member_list_request_times_out(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def members(self: Cluster, *, timeout: float | None = None) -> None:
        raise DeadlineExceededError("too slow")

    monkeypatch.setattr(Cluster, "members", members)
    monitor = Monitor(ClusterAccess((endpoint,), timeout=30))
    try:
        await monitor.start()
        (reading,) = monitor.readings
        assert monitor.leader == reading.member
        assert monitor.name_of(reading.member.id) == f"{reading.member.id:x}"
        monitor.check()
    finally:
        await monitor.close()


@pytest.mark.parametrize(("voters", "silent", "is_in_doubt"), [(3, 1, False), (3, 2, True), (4, 2, True)])
async def test_leader_is_in_doubt_while_half_of_the_voters_are_silent(
    endpoint: str, monkeypatch: pytest.MonkeyPatch, voters: int, silent: int, is_in_doubt: bool
) -> None:
    access = ClusterAccess((endpoint,), timeout=30)
    async with access.client() as kv:
        status = replace(await kv.maintenance.status(), leader_id=voters)

    async def members(self: Cluster, *, timeout: float | None = None) -> tuple[Member, ...]:
        return tuple(Member(number, f"m{number}", (), (endpoint,), False) for number in range(1, voters + 1))

    async def read(self: Monitor, member: Member) -> MemberState:
        return MemberState(member, status if member.id > silent else None, 0.0, "", endpoint)

    monkeypatch.setattr(Cluster, "members", members)
    monkeypatch.setattr(Monitor, "_read", read)
    monitor = Monitor(access)
    try:
        await monitor.refresh()
        assert monitor.leader is not None
        assert monitor.in_doubt.is_set() is is_in_doubt
    finally:
        await monitor.close()


@pytest.mark.processes
async def test_overview_reports_a_lost_quorum_without_waiting_for_the_silent_members(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("recipes.ctl.inventory.alerts.monitor.RESPONSE_SECONDS_MAX", 600)
    with EmbeddedCluster(3) as cluster:
        async with server.Console(ClusterAccess(cluster.endpoints, timeout=600), Options(port=0)) as console:
            ann = FormClient(console.url)
            assert "The leader is" in await ann.get("/")
            for member in await asyncio.to_thread(lambda: (cluster.leader(), cluster.followers()[0])):
                member.kill()

            async def has_alert() -> bool:
                return "The cluster has no leader" in await ann.get("/")

            await eventually(has_alert)


async def test_console_accepts_connections_only_after_its_first_member_poll(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps, start = [], Monitor.start

    async def poll(monitor: Monitor) -> None:
        await start(monitor)
        steps.append("polled")

    class Server(HTTPServer):
        def add_sockets(self, sockets: list[socket.socket]) -> None:
            steps.append("accepting")
            super().add_sockets(sockets)

    monkeypatch.setattr(Monitor, "start", poll)
    monkeypatch.setattr(server, "HTTPServer", Server)
    async with server.Console(ClusterAccess((endpoint,), timeout=30), Options(port=0)):
        assert steps == ["polled", "accepting"]
