"""The way into a cluster within one process: its flags, its addresses, and a crash at each of its writes."""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from kvserver import limits
from kvserver.cluster.bootstrap import addresses, cluster_dir
from kvserver.cluster.bootstrap.join_channel import call
from kvserver.cluster.bootstrap.join_tokens import JoinToken
from kvserver.cluster.ca import SAVED, read_files
from kvserver.cluster.pki.trust_ledger import TrustLedger
from kvserver.config import Config
from kvserver.config.join_flags import founders_expected
from kvserver.errors import ConfigError, DataDirError, KvError, NoLeaderError, StartupError
from kvserver.node.service import outcome
from kvserver.proto.healing_pb2 import ReportRequest, ReportResponse, ResizeRequest
from kvserver.security.issuing import is_certificate_of, public_key_of, replace_file
from kvserver.server import Server
from kvserver.storage import StorageFailedError, Wal
from tests.kvserver.cluster.machines import Machines


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("--join a,b,c", "needs --token-file"),
        ("--token-file t", "need --join"),
        ("--join a --token-file kvjoin1.1.new.abc", "not the token itself"),
        ("--join a,b,a:2380 --token-file t", "twice"),
        ("--join a=http://a:2380 --token-file t", "expected HOST"),
        ("--join a;b --token-file t", "expected HOST"),
        ("--join a:0 --token-file t", "expected HOST"),
        ("--join a --token-file t --cluster-size 4", "odd"),
        ("--join a --token-file t --initial-cluster a=http://a:2380", "mutually exclusive"),
        ("--join a --token-file t --initial-cluster-state existing", "mutually exclusive"),
        ("--join a --token-file t --listen-peer-urls http://127.0.0.1:0", "fixed TCP port"),
        ("--join a --token-file t --tls-san a:1", "without a port"),
        ("--join a --token-file t --peer-auto-tls", "--cert-file"),
    ],
)
def test_conflicting_join_flags_are_rejected(line: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        Config.load(line.split(), {})


@pytest.mark.parametrize(
    ("flags", "listens", "founders"),
    [
        ("10.0.0.1,fd00::2,[fd00::3]:7", "https://0.0.0.0:2379", 3),
        ("127.0.0.1:7001 --port 7000", "https://127.0.0.1:7000", 1),
        ("a,b --listen-client-urls http://127.0.0.1:1", "http://127.0.0.1:1", 0),
        ("members.example", "https://0.0.0.0:2379", 0),
        ("members.example --cluster-size 5", "https://0.0.0.0:2379", 5),
    ],
)
def test_join_flags_determine_the_listen_url_and_bootstrap_size(flags: str, listens: str, founders: int) -> None:
    config = Config.load(f"--token-file t --join {flags}".split(), {})
    assert (config.listen_client_urls, founders_expected(config)) == ((listens,), founders)
    assert bool(config.notices) == listens.startswith("http:")


@pytest.mark.asyncio
async def test_hostname_in_the_join_flag_is_resolved_to_ip_addresses_when_cluster_size_is_set() -> None:
    assert "https://127.0.0.1:7" in await addresses.join_urls(
        Config(join=("localhost:7",), token_file="t", cluster_size=3)
    )


def test_joined_member_of_a_plaintext_cluster_listens_only_on_its_own_address(tmp_path: Path) -> None:
    files = cluster_dir.ClusterDir(tmp_path)
    files.record = cluster_dir.MachineRecord(name="a", peer_urls=("http://10.0.0.4:2380",), has_plain_clients=True)
    config = addresses.member_config(Config.load(["--join=10.0.0.1", "--token-file=t"], {}), files)
    assert config.listen_client_urls + config.listen_peer_urls == ("http://10.0.0.4:2379", "http://10.0.0.4:2380")


def test_member_with_manual_tls_certificates_refuses_to_start_without_them_until_issued_new_ones(
    tmp_path: Path,
) -> None:
    files = cluster_dir.ClusterDir(tmp_path)
    files.record = cluster_dir.MachineRecord(name="a", peer_urls=("https://10.0.0.4:2380",))
    with pytest.raises(ConfigError, match="start it with its own ones, as before"):
        addresses.member_config(Config.load(["--join=10.0.0.1", "--token-file=t"], {}), files)


class CrashError(Exception):
    """The end of a process."""


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.release
async def test_bootstrap_forms_one_cluster_despite_crashes_around_every_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tries: Counter[object] = Counter()

    def crashing(path: Path, data: bytes, mode: int) -> None:
        step = (path, b'"promise":null' in data, b'"cluster_id":0,' in data)
        is_armed = asyncio.current_task() in starting and path.name in ("machine.json", "members-ca.key", "member.crt")
        tries[step] += is_armed
        if is_armed and tries[step] == 1:
            raise CrashError
        replace_file(path, data, mode)
        if is_armed and tries[step] == 2:
            raise CrashError

    async def start(server: Server) -> None:
        while True:
            try:
                return await server.start()
            except CrashError:
                continue

    monkeypatch.setattr(limits, "JOIN_PAUSE_SECONDS_MAX", 0.1)
    monkeypatch.setattr(cluster_dir, "replace_file", crashing)
    with Machines(tmp_path, start=False) as machines:
        machines.add("spare")
        servers = [Server(machine.config()) for machine in machines]
        starting = [asyncio.create_task(start(server)) for server in servers]
        try:
            await asyncio.gather(*starting)
            assert len({server.service.cluster_id for server in servers}) == 1
        finally:
            await asyncio.gather(*(server.stop() for server in servers))
        assert sum(count > 1 for count in tries.values()) >= 3 * 5 + 3
        authorities = read_files(machines["m1"].home, SAVED)
        assert read_files(machines["m2"].home, SAVED) == read_files(machines["m3"].home, SAVED) == authorities
        for machine in machines:
            certificate, key = ((machine.home / name).read_bytes() for name in ("member.crt", "member.key"))
            assert is_certificate_of(certificate, public_key_of(key), authorities["members-ca.crt"].encode())


@pytest.mark.asyncio
async def test_member_refuses_a_locked_data_dir_or_a_missing_wal(tmp_path: Path) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        config = machines["m1"].config()
        async with Server(config):
            with pytest.raises(DataDirError, match="lock"):
                await Server(config).start()
        shutil.rmtree(config.wal_path)
        with pytest.raises(DataDirError, match="holds no log"):
            await Server(config).start()


@pytest.mark.asyncio
async def test_removed_member_that_crashed_before_archiving_its_data_does_not_start_a_new_cluster(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    with Machines(tmp_path, 1, start=False) as machines:
        config = machines["m1"].config()
        async with Server(config):
            pass
        files = cluster_dir.ClusterDir(config.data_path)
        files.load()
        files.save(replace(files.record, is_removed=True))
        starting = asyncio.create_task(Server(config).start())
        while "was a member of a cluster before" not in caplog.text:
            assert not (await asyncio.wait([starting], timeout=0.01))[0]
        starting.cancel()
        await asyncio.wait([starting])
        assert (config.data_path / f"replaced-{files.record.id:x}" / "cluster" / "members-ca.key").exists()


@pytest.mark.asyncio
async def test_join_rejects_the_data_dir_of_a_standalone_server(tmp_path: Path) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        config = machines["m1"].config()
        async with Server(Config(data_dir=config.data_dir, listen_client_urls=("http://127.0.0.1:0",))):
            pass
        with pytest.raises(ConfigError, match="start as before without --join"):
            await Server(config).start()


@pytest.mark.asyncio
async def test_joining_machine_rejects_a_cluster_whose_ca_differs_from_the_one_in_its_join_token(
    tmp_path: Path,
) -> None:
    with Machines(tmp_path, 1, start=False) as machines:
        m1, spare = machines["m1"], machines.add("spare")
        async with Server(m1.config()):
            token = JoinToken(0, "a" * 64)
            request = {"ask": "add token", "verifier": token.verifier().encode(), "alone": False}
            url = f"https://{m1.peer_address}"
            with pytest.raises(KvError, match="a join token does not allow"):
                await call(url, JoinToken.read(machines.token_file), request)
            await call(url, cluster_dir.ClusterDir(m1.data_dir).operator_token(), request)
            machines.token_file.write_text(token.text())
            with pytest.raises(ConfigError, match="names a different CA"):
                await Server(spare.config()).start()
        assert not list(spare.home.glob("*.crt"))


@pytest.mark.asyncio
@pytest.mark.slow
async def test_new_cluster_members_finish_startup_only_after_the_cluster_size_is_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "JOIN_POLL_SECONDS", 3600.0)

    async def size_at_start(server: Server) -> int:
        await server.start()
        return ReportResponse.FromString(await outcome(server.service.healing_report, ReportRequest())).size

    with Machines(tmp_path, start=False) as machines:
        servers = [Server(machine.config()) for machine in machines]
        try:
            assert await asyncio.gather(*map(size_at_start, servers)) == [3, 3, 3]
        finally:
            await asyncio.gather(*(server.stop() for server in servers))


@pytest.mark.asyncio
async def test_new_cluster_retries_storing_its_initial_settings_after_a_no_leader_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin, losses = TrustLedger.begin, [NoLeaderError(), NoLeaderError()]

    async def lossy(ledger: TrustLedger, settings: dict[str, str]) -> None:
        if losses:
            raise losses.pop()
        await begin(ledger, settings)

    monkeypatch.setattr(TrustLedger, "begin", lossy)
    with Machines(tmp_path, 1, start=False) as machines:
        async with Server(machines["m1"].config()) as server:
            assert ReportResponse.FromString(await outcome(server.service.resize, ResizeRequest(size=3))).size == 3


@pytest.mark.asyncio
async def test_server_startup_fails_when_the_disk_fails_while_storing_initial_cluster_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = TrustLedger.begin

    def broken(*arguments: object, **options: object) -> None:
        raise StorageFailedError("no space left")

    async def failing(ledger: TrustLedger, settings: dict[str, str]) -> None:
        monkeypatch.setattr(Wal, "_write", broken)
        await begin(ledger, settings)

    monkeypatch.setattr(TrustLedger, "begin", failing)
    with Machines(tmp_path, 1, start=False) as machines, pytest.raises(StartupError, match="the disk failed"):
        await Server(machines["m1"].config()).start()
