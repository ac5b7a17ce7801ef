"""Data directories that were cloned or rolled back, with servers in this process. See also ``disk_trials``."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from kvserver.cluster.bootstrap.cluster_dir import ClusterDir, MachineRecord
from kvserver.config import Config
from kvserver.errors import ConfigError, MemberFencedError
from kvserver.server import Server
from kvserver.storage import IncompleteDataError
from kvserver.storage.wal import FENCED_NAME
from tests.kvserver.cluster.in_process import starting
from tests.kvserver.cluster.machines import Machines
from tests.support.processes import free_port
from tests.support.suites import in_release
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


async def test_machines_cloned_from_one_disk_image_get_distinct_member_ids_and_private_keys(tmp_path: Path) -> None:
    image = ClusterDir(tmp_path / "image")
    image.create()
    image.save(MachineRecord())
    image.signing_request("image", [])
    with Machines(tmp_path, start=False) as machines:
        for machine in machines:
            shutil.copytree(image.data_path, machine.data_dir)
        async with starting(*(machine.config() for machine in machines)) as (servers, started):
            await started
            assert len({image.record.id, *(server.service.member_id for server in servers)}) == 4
            assert len({(machine.home / "member.key").read_text() for machine in machines}) == 3


async def test_disk_clone_of_the_only_member_joins_its_cluster_under_a_new_member_id(tmp_path: Path) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        original, clone = machines["m1"], machines.add("clone")
        async with Server(original.config()):
            pass
        shutil.copytree(original.data_dir, clone.data_dir)
        async with Server(original.config()) as first, Server(clone.config()) as second:
            await eventually(lambda: second.service.member_id != first.service.member_id)
            assert second.service.cluster_id == first.service.cluster_id
            assert any(clone.data_dir.glob("replaced-*"))
            assert not any(original.data_dir.glob("replaced-*"))


async def test_member_with_a_rolled_back_data_dir_refuses_to_start_without_force_new_cluster(tmp_path: Path) -> None:
    urls = {name: f"http://127.0.0.1:{free_port()}" for name in ("witness", "victim")}
    witness, victim = (
        Config(
            name=name,
            data_dir=str(tmp_path / name),
            listen_client_urls=("http://127.0.0.1:0",),
            listen_peer_urls=(url,),
            initial_advertise_peer_urls=(url,),
            initial_cluster=",".join(map("=".join, urls.items())),
        )
        for name, url in urls.items()
    )
    async with starting(witness, victim) as (_, started):
        await started
    shutil.copytree(victim.data_path, tmp_path / "image")
    async with starting(witness, victim) as ((_, server), started):
        # The second start elects a leader in a later term than the image has. That election needs both members.
        await started
        await server.stop()
        shutil.rmtree(victim.data_path)
        (tmp_path / "image").rename(victim.data_path)
        with pytest.raises(MemberFencedError, match=r"was rolled back or is an old copy.*add it as a new member"):
            await Server(victim).start()
    with pytest.raises(MemberFencedError, match="an earlier start found"):
        await Server(victim).start()
    for config in (replace(victim, force_new_cluster=True), victim):
        async with Server(config) as server:
            assert server.service.healthy(True, frozenset())[0]


@pytest.mark.parametrize("has_wal_dir", [False, True])
async def test_archived_data_of_a_fenced_member_can_be_moved_back_and_started_with_force_new_cluster(
    tmp_path: Path, has_wal_dir: bool
) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        (machine,) = machines
        machine.args = [f"--wal-dir={tmp_path / 'log'}"] * has_wal_dir
        config = machine.config()
        forced = replace(config, force_new_cluster=True)
        async with Server(config) as server:
            member_id = server.service.member_id
        # A forced start leaves a marker, which makes later starts ignore `force_new_cluster`.
        async with Server(forced):
            pass
        (config.wal_path / FENCED_NAME).touch()
        archive = machine.data_dir / f"replaced-{member_id:x}"
        with pytest.raises(ConfigError, match=f"archived in {archive}"):
            await Server(forced).start()
        archive.rename(machine.data_dir / "member")
        if has_wal_dir:
            with pytest.raises(ConfigError, match="needs the whole log"):
                await Server(forced).start()
            for path in (config.wal_path / archive.name).iterdir():
                path.replace(config.wal_path / path.name)
        for flags in (forced, config):
            async with Server(flags) as server:
                assert server.service.member_id == member_id


@pytest.mark.parametrize(
    "size", [None, 600, in_release(0), in_release(-1)], ids=["missing", "cut short", "empty", "overwritten"]
)
async def test_member_with_an_incomplete_log_rejoins_as_a_new_member(tmp_path: Path, size: int | None) -> None:
    with Machines(tmp_path, start=False) as machines:
        async with starting(*(machine.config() for machine in machines)) as ((victim, *_), started):
            await started
            config = machines["m1"].config()
            await victim.stop()
            segment = max(config.wal_path.glob("*.wal"))
            if size is None:
                segment.unlink()
            elif size < 0:
                with segment.open("r+b") as file:
                    file.write(b"garbage " * 512)
            else:
                os.truncate(segment, size)
            async with Server(config) as healed:
                assert healed.service.cluster_id == victim.service.cluster_id
                assert healed.service.member_id != victim.service.member_id
                assert any(config.data_path.glob("replaced-*"))


async def test_only_member_with_an_incomplete_log_refuses_to_start(tmp_path: Path) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        config = machines["m1"].config()
        async with Server(config):
            pass
        os.truncate(max(config.wal_path.glob("*.wal")), 600)
        with pytest.raises(IncompleteDataError, match="was cut short"):
            await Server(config).start()
        assert not any(config.data_path.glob("replaced-*"))
