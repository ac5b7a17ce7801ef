"""Members whose addresses change, or cannot be reached."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from kvserver.cluster.autopilot import healer
from kvserver.cluster.autopilot.policy import HealingTimes
from kvserver.cluster.bootstrap.bootstrapper import Bootstrapper
from kvserver.cluster.bootstrap.cluster_dir import ClusterDir
from kvserver.cluster.bootstrap.formation import Applicant, BootstrapProposal
from kvserver.config.options import DEFAULT_NAME
from kvserver.errors import StartupError
from kvserver.node.service import outcome
from kvserver.proto.rpc_pb2 import MemberRemoveRequest
from kvserver.server import Server
from tests.kvserver.cluster.in_process import serving
from tests.kvserver.cluster.in_process import starting as starting_all
from tests.kvserver.cluster.machines import Machines
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.release]


def members(server: Server) -> dict[int, tuple[str, tuple[str, ...], bool]]:
    listed = server.service._engine.machine.membership.members()
    return {one.member_id: (one.name, one.peer_urls, one.is_learner) for one in listed}


async def test_cluster_heals_after_all_members_swap_addresses_and_one_loses_its_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(healer, "HealingTimes", partial(HealingTimes, healthy_seconds=0.2, takeover_seconds=2))
    with Machines(tmp_path, start=False) as machines:
        m1, m2, m3 = machines
        async with serving(machines) as servers:
            ids = [server.service.member_id for server in servers]
            await eventually(lambda: all((machine.home / "others.urls").exists() for machine in machines))
        # Rotate the ports, so that no member listens at the address that its peers have stored.
        m1.port, m2.port, m3.port = m2.port, m3.port, m1.port
        for machine in machines:
            machine.args = [f"--initial-advertise-peer-urls=https://{machine.peer_address}"]
        expected = [(machine.name, (f"https://{machine.peer_address}",), False) for machine in machines]
        async with serving(machines) as servers:
            await eventually(lambda: all(members(one) == dict(zip(ids, expected, strict=True)) for one in servers))
            await servers[0].stop()
            shutil.rmtree(m1.data_dir)
            async with Server(replace(m1.config(), name=DEFAULT_NAME)) as new:
                ids[0] = new.service.member_id
                await eventually(lambda: members(new) == dict(zip(ids, expected, strict=True)))


@pytest.mark.parametrize("swaps", [False, True])
async def test_bootstrap_completes_when_members_change_address_midway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, swaps: bool
) -> None:
    bootstrap = Bootstrapper._bootstrap
    stopped = []

    def stop_all_but_the_proposer(self: Bootstrapper, proposal: BootstrapProposal, machine: Applicant) -> None:
        if machine != proposal.founders[0]:
            stopped.append(machine.name)
            raise StartupError("stopped")
        bootstrap(self, proposal, machine)

    with Machines(tmp_path, start=False) as machines:
        listed = list(machines)
        with monkeypatch.context() as patched:
            patched.setattr(Bootstrapper, "_bootstrap", stop_all_but_the_proposer)
            async with starting_all(*(machine.config() for machine in listed)) as (_, started):
                with pytest.raises(StartupError, match="stopped"):
                    await started
                await eventually(lambda: len(stopped) == 2)
        homes = [ClusterDir(machine.data_dir) for machine in listed]
        for home in homes:
            home.load()
        if swaps:
            m1, m2, m3 = listed
            m1.port, m2.port, m3.port = m2.port, m3.port, m1.port
            for machine in listed:
                machine.args = [f"--initial-advertise-peer-urls=https://{machine.peer_address}"]
        else:
            # The stopped members move to new ports. They find their new addresses in the `--join` list.
            for name in stopped:
                machines[name].port = machines.add(f"former {name}").port
            machines.join[:] = [machine.peer_address for machine in listed]
        expected = {
            home.record.id: (machine.name, (f"https://{machine.peer_address}",), False)
            for home, machine in zip(homes, listed, strict=True)
        }
        async with serving(listed) as servers:
            await eventually(lambda: all(members(server) == expected for server in servers))


@pytest.mark.parametrize("has_wal_dir", [False, True])
async def test_standby_member_removed_before_it_received_data_rejoins_without_archiving_its_data_dir(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, has_wal_dir: bool
) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        spare = machines.add("spare")
        spare.args = [f"--initial-advertise-peer-urls=https://{machines.add('nobody').peer_address}"]
        spare.args += [f"--wal-dir={tmp_path / 'log'}"] * has_wal_dir
        async with serving([machines["m1"]]) as (first,):
            starting = asyncio.create_task(Server(spare.config()).start())
            try:
                await eventually((spare.home / "operator.url").exists)
                (former,) = members(first).keys() - {first.service.member_id}
                await outcome(first.service.member_remove, MemberRemoveRequest(ID=former))
                await eventually(lambda: members(first).keys() - {first.service.member_id, former})
            finally:
                starting.cancel()
                await asyncio.wait([starting])
    assert "removed before it received any data" in caplog.text
    assert not [*spare.data_dir.glob("replaced-*"), *(tmp_path / "log").glob("replaced-*")]


async def test_member_advertising_a_loopback_address_warns_when_its_join_list_has_other_hosts(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        (m1,) = machines
        async with serving(machines):
            assert "is advertised at" not in caplog.text
        config = m1.config()
        async with Server(replace(config, join=(f"127.0.0.2:{m1.port + 1}",))):
            assert f"is advertised at https://{m1.peer_address}" in caplog.text
