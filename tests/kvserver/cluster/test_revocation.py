"""Revocations hold across restarts and restores, and end open connections."""

from __future__ import annotations

import asyncio
import io
import shutil
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvserver import limits
from kvserver.cluster.bootstrap.cluster_dir import ClusterDir
from kvserver.cluster.ca import Authorities, new_authorities
from kvserver.cluster.pki import cert_renewer
from kvserver.server import Server
from recipes.ctl.cli import main
from tests.kvserver.bbolt.stores import file_of, store_of
from tests.kvserver.cluster.machines import JoiningProcess, Machines, kvserver
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow


async def cert(machine: JoiningProcess, *words: object) -> str:
    return await asyncio.to_thread(kvserver, "cert", *words, "--data-dir", machine.data_dir)


async def connect(
    port: int, folder: Path, name: str = "client", key: str = ""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
    """Return a connection that has been served a page, or None if it was refused."""
    context = ssl.create_default_context(cafile=folder / "members-ca.crt")
    context.load_cert_chain(folder / f"{name}.crt", folder / f"{key or name}.key")
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
    with suppress(ConnectionError):
        if await reader.read(1):
            return reader, writer
    writer.close()
    return None


@pytest.mark.asyncio
async def test_member_that_was_down_during_a_certificate_revocation_rejects_that_client_on_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The long poll interval proves that the rejection does not depend on a periodic task.
    monkeypatch.setattr(limits, "JOIN_POLL_SECONDS", 3600)
    with Machines(tmp_path, 1, start=False) as machines:
        voter, spare, shop = machines["m1"], machines.add("spare"), tmp_path / "shop"
        async with AsyncExitStack() as running:
            await running.enter_async_context(Server(voter.config()))
            await cert(voter, "client", "shop", "--out", shop)
            async with Server(spare.config()):
                pass
            connection = await connect(voter.port, shop)
            assert connection
            assert (await cert(voter, "revoke", "shop")).startswith("All certificates of shop (1)")
            assert not await connect(voter.port, shop)
            with suppress(ConnectionError):
                await asyncio.wait_for(connection[0].read(), SECONDS_MAX)
            connection[1].close()
            async with Server(spare.config()):
                assert not await connect(spare.port, shop)
        # Simulate a crash after the revocation was committed, but before the revocation list was written to disk.
        (voter.home / "clients-ca.crl").unlink()
        async with Server(voter.config()):
            assert not await connect(voter.port, shop)
            assert (await cert(voter, "list")).splitlines()[-1].split()[::2] == ["clients/shop", "revoked"]


def test_replaying_an_older_revocation_list_keeps_the_newer_one_on_disk(tmp_path: Path) -> None:
    home, files = ClusterDir(tmp_path), new_authorities(1)
    home.create()
    older, newer = Authorities(files).revoke([1]), Authorities(files).revoke([1, 2])
    for applied, stored in ((older, older), (newer, newer), (older, newer)):
        cert_renewer.CertRenewer.store_revocations(Mock(home=home, ledger=Mock(authorities=applied.copy)))
        assert home.read(*stored) == stored


@pytest.mark.asyncio
async def test_restored_cluster_revokes_certificates_renewed_after_the_backup(tmp_path: Path) -> None:
    saved, lost, backup = tmp_path / "saved", tmp_path / "lost", tmp_path / "backup.db"
    backup.write_bytes(file_of(store_of([("put", b"k", b"v")])))
    with Machines(tmp_path, 1, start=False) as machines:
        machine = machines["m1"]

        async def is_listed() -> bool:
            return "members/m1" in await cert(machine, "list")

        async with Server(machine.config()) as server:
            await eventually(is_listed)
            await cert(machine, "save", saved)
            listed = await cert(machine, "list")
            config = server.config
        home = ClusterDir(machine.data_dir)
        home.load()
        before = home.read("admin.crt")
        # A missing certificate triggers a renewal.
        (machine.home / "console.crt").unlink()
        cert_renewer.renew_locally(config, home)
        assert home.read("admin.crt") != before
        shutil.copytree(machine.home, lost)
        shutil.rmtree(machine.data_dir)
        kvserver("restore", backup, "--authorities", saved, "--data-dir", machine.data_dir)
        machine.name = "new"
        async with Server(machine.config()):
            dates = [line.split()[:2] for line in (await cert(machine, "list")).splitlines()]
            assert all(line.split()[:2] in dates for line in listed.splitlines())
            peer = await connect(machine.port + 1, lost, "member")
            assert peer
            assert "may be unknown to it" in await cert(machine, "revoke", "m1")
            assert not await connect(machine.port, lost, "admin")
            assert not await connect(machine.port, lost, "console", "admin")
            assert not await connect(machine.port + 1, lost, "member")
            with suppress(ConnectionError):
                await asyncio.wait_for(peer[0].read(), SECONDS_MAX)
            peer[1].close()
            own = await connect(machine.port, machine.home, "admin")
            assert own
            own[1].close()


@pytest.mark.asyncio
async def test_restore_keeps_the_revocations_of_both_the_backup_and_the_saved_cas(tmp_path: Path) -> None:
    older, newer, backup = tmp_path / "older", tmp_path / "newer", tmp_path / "backup.db"
    names = ("before-backup", "after-backup", "shop")
    with Machines(tmp_path, 1, start=False) as machines:
        machine = machines["m1"]
        async with Server(machine.config()):
            for name in names:
                await cert(machine, "client", name, "--out", tmp_path / name)
            await cert(machine, "save", older)
            await cert(machine, "revoke", "before-backup")
            streams = (io.BytesIO(), io.BytesIO(), io.BytesIO())
            assert not await asyncio.to_thread(main, ["snapshot", "save", str(backup)], *streams, machine.admin_env())
            await cert(machine, "revoke", "after-backup")
            await cert(machine, "save", newer)
        for saved, admitted in ((older, ["after-backup", "shop"]), (newer, ["shop"])):
            shutil.rmtree(machine.data_dir)
            kvserver("restore", backup, "--authorities", saved, "--data-dir", machine.data_dir)
            async with Server(machine.config()):
                connections = {name: one for name in names if (one := await connect(machine.port, tmp_path / name))}
                for _, writer in connections.values():
                    writer.close()
            assert list(connections) == admitted
