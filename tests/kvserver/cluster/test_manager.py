"""The next step comes at once, as in a script: nothing that it needs may be left to a member's next look around."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvserver import limits
from kvserver.cluster.autopilot import healer
from kvserver.cluster.autopilot.policy import HealingTimes
from kvserver.cluster.bootstrap.cluster_dir import ClusterDir
from kvserver.cluster.bootstrap.join_channel import call
from kvserver.cluster.bootstrap.join_tokens import JoinToken
from kvserver.cluster.pki import cert_renewer
from kvserver.cluster.pki.trust_ledger import TrustLedger
from kvserver.config import Config
from kvserver.node.service import outcome
from kvserver.proto.healing_pb2 import ResizeRequest
from kvserver.server import Server
from tests.kvserver.cluster.in_process import serving
from tests.kvserver.cluster.machines import JoiningProcess, Machines
from tests.kvserver.cluster.trials import kvctl
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture(autouse=True)
def quick_healing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(healer, "HealingTimes", partial(HealingTimes, healthy_seconds=0.2))


@pytest.fixture
def no_upkeep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "JOIN_POLL_SECONDS", 3600.0)


async def command(machine: JoiningProcess, ask: str) -> dict[str, object]:
    home = ClusterDir(machine.data_dir)
    return await call((home.path / "operator.url").read_text(), home.operator_token(), {"ask": ask})


@pytest.mark.usefixtures("no_upkeep")
async def test_promoted_voters_receive_the_ca_keys(tmp_path: Path) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        spares = [machines.add("m2"), machines.add("m3")]
        async with serving([machines["m1"]]) as (first,), serving(spares):
            assert not any(ClusterDir(spare.data_dir).has_keys() for spare in spares)
            await outcome(first.service.resize, ResizeRequest(size=3))
            await eventually(lambda: all(ClusterDir(spare.data_dir).has_keys() for spare in spares))


async def test_standby_member_fails_its_health_check_while_its_promotion_to_voter_is_pending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(healer, "HealingTimes", partial(HealingTimes, healthy_seconds=3600))
    with Machines(tmp_path, 1, start=False) as machines:
        spares = [machines.add("m2"), machines.add("m3")]
        health = partial(kvctl, spares[0], "endpoint", "health", "--command-timeout=60s", "--dial-timeout=60s")
        async with serving([machines["m1"]]) as (first,), serving(spares):
            assert (await asyncio.to_thread(health)).returncode == 0
            await outcome(first.service.resize, ResizeRequest(size=3))
            done = await asyncio.to_thread(health)
            assert done.returncode == 1
            assert "does not vote yet" in done.stderr


@pytest.mark.usefixtures("no_upkeep")
async def test_static_member_keeps_its_id_when_restarted_with_a_join_token(tmp_path: Path) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        (m1,) = machines
        urls = (f"http://{m1.peer_address}",)
        listed = Config(name="m1", data_dir=str(m1.data_dir), listen_client_urls=(m1.client_url,))
        async with Server(replace(listed, listen_peer_urls=urls, initial_advertise_peer_urls=urls)) as server:
            verifier = JoinToken.read(machines.token_file).verifier().encode()
            request = {"ask": "add token", "verifier": verifier, "alone": False}
            await call(urls[0], ClusterDir(m1.data_dir).operator_token(), request)
            member_id = server.service.member_id
        async with serving(machines) as (server,):
            assert server.service.member_id == member_id


async def test_new_cluster_does_not_log_its_join_token_as_invalid_before_the_token_is_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    begin, looks = TrustLedger.begin, Mock(wraps=cert_renewer.renew_locally)

    async def begin_late(ledger: TrustLedger, settings: Mapping[str, str | None]) -> None:
        looks.reset_mock()
        await eventually(lambda: looks.call_count >= 2)
        await begin(ledger, settings)

    monkeypatch.setattr(cert_renewer, "renew_locally", looks)
    monkeypatch.setattr(TrustLedger, "begin", begin_late)
    with Machines(tmp_path, 1, start=False) as machines:
        async with serving(machines):
            assert "is not valid" not in caplog.text


async def test_last_running_member_can_export_the_ca_certificates_right_after_quorum_loss(tmp_path: Path) -> None:
    with Machines(tmp_path, start=False) as machines:
        async with serving(machines) as servers:
            await asyncio.gather(*(server.stop() for server in servers[1:]))
            assert "members-ca.crt" in (await command(machines["m1"], "save authorities"))["files"]


async def test_removed_machine_rejoins_through_former_peers_outside_its_join_list(tmp_path: Path) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        listed, others = machines["m1"], [machines.add("a1"), machines.add("a2")]
        async with serving([listed]) as (first,), serving(others) as (staying, unlisted):
            former = {first.service.member_id, unlisted.service.member_id}
            await outcome(first.service.resize, ResizeRequest(size=3))
            await eventually(lambda: all(ClusterDir(other.data_dir).has_keys() for other in others))
            await eventually(lambda: all((machine.home / "others.urls").exists() for machine in machines))
            await outcome(staying.service.resize, ResizeRequest(size=1))
            await eventually(lambda: not former & {first.service.member_id, unlisted.service.member_id})
            assert first.service.cluster_id == unlisted.service.cluster_id == staying.service.cluster_id
        files = ClusterDir(listed.data_dir)
        assert f"https://{others[0].peer_address}" in files.former_peers(listed.join)
        assert files.former_peers(["another.cluster"]) == []
