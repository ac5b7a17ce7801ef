"""What a member refuses to a machine that has a token, and how certificates are renewed when clocks are wrong."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock, patch

import orjson
import pytest
import pytest_asyncio
from cryptography import x509

from kvserver import limits
from kvserver.cluster.autopilot.policy import wanted_size
from kvserver.cluster.bootstrap.cluster_dir import ClusterDir, MachineRecord
from kvserver.cluster.bootstrap.formation import Applicant
from kvserver.cluster.bootstrap.join_channel import Json, call
from kvserver.cluster.bootstrap.join_tokens import JoinToken
from kvserver.cluster.ca import SAVED, Authorities, new_authorities, read_files
from kvserver.cluster.join_server import JoinServer
from kvserver.cluster.pki import cert_renewer
from kvserver.config import Config
from kvserver.errors import ConfigError, KvError, StartupError
from kvserver.node.core import leader_calls
from kvserver.security import issuing
from kvserver.security.cert_directory import AUTHORITY_DAYS, CertDirectory
from kvserver.server import Server
from tests.kvserver.cluster.machines import Machines, kvserver
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


class Pair:
    """The voter ``m1`` and a spare, within this process."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.m1, self.spare = machines["m1"], machines.add("spare")
        self.voter_server, self.spare_server = Server(self.m1.config()), Server(self.spare.config())

    async def command(self, *words: object, code: int = 0) -> str:
        return await asyncio.to_thread(kvserver, *words, "--data-dir", self.m1.data_dir, code=code)

    async def renew(self, **changes: object) -> Json:
        """Ask for certificates as the spare does when its own have ended."""
        request = {
            "ask": "return",
            "cluster_id": self.voter_server.service.cluster_id,
            "machine": Applicant(self.spare_server.service.member_id, "spare", (f"https://{self.spare.peer_address}",)),
            "signing": ClusterDir(self.spare.data_dir).signing_request("spare", []),
            "certificate": (self.spare.home / "member.crt").read_text(),
        }
        return await call(f"https://{self.m1.peer_address}", JoinToken.read(self.m1.token_file), request | changes)


@pytest_asyncio.fixture
async def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    monkeypatch.setattr(limits, "JOIN_POLL_SECONDS", 0.05)
    with Machines(tmp_path, 1, start=False) as machines:
        pair = Pair(machines)
        async with pair.voter_server, pair.spare_server:
            yield pair


@pytest.mark.asyncio
async def test_cloned_machine_without_data_joins_under_a_new_id_instead_of_an_existing_members_id(pair: Pair) -> None:
    def has_joined(home: ClusterDir, starting: asyncio.Task[None]) -> bool:
        if starting.done():
            starting.result()
        home.load()
        return bool(home.record.cluster_id)

    for number, original in enumerate((pair.voter_server, pair.spare_server)):
        # Simulate a clone of a disk image that was made before the original joined: it has only the original's member
        # id.
        clone = pair.machines.add(f"clone{number}")
        home = ClusterDir(clone.data_dir)
        home.create()
        home.save(MachineRecord(original.service.member_id))
        server = Server(clone.config())
        starting = asyncio.create_task(server.start())
        try:
            await eventually(partial(has_joined, home, starting))
            assert home.record.id != original.service.member_id
        finally:
            starting.cancel()
            await asyncio.wait([starting])
            await server.stop()


@pytest.mark.asyncio
async def test_join_token_holder_can_renew_only_its_own_member_certificate(pair: Pair) -> None:
    assert "member.crt" in (await pair.renew())["files"]
    own, other = (ClusterDir(one.data_dir).signing_request("spare", []) for one in (pair.spare, pair.m1))
    urls = (f"https://{pair.spare.peer_address}",)
    unlisted = Authorities(read_files(pair.m1.home, SAVED)).sign_machine(own)["member.crt"]
    for changes in (
        {"signing": other},
        {"certificate": Authorities(new_authorities(1)).sign_machine(own)["member.crt"]},
        {"machine": Applicant(pair.voter_server.service.member_id, "spare", urls)},
        {"machine": Applicant(1, "spare", urls), "certificate": unlisted},
    ):
        with pytest.raises(KvError, match="does not belong to this member"):
            await pair.renew(**changes)
    with pytest.raises(KvError, match="belongs to another cluster"):
        await pair.renew(cluster_id=1)


@pytest.mark.asyncio
async def test_certificate_renewal_fails_if_the_token_is_revoked_after_its_proof(pair: Pair) -> None:
    catch_up = JoinServer.catch_up

    async def lagging(registrar: JoinServer) -> None:
        if asyncio.current_task() in pair.voter_server._cluster_manager._channel._tasks:
            await registrar._revoke_token({"id": JoinToken.read(pair.m1.token_file).verifier().id})
        await catch_up(registrar)

    with patch.object(JoinServer, "catch_up", lagging), pytest.raises(KvError, match="the token was revoked"):
        await pair.renew()


@pytest.mark.asyncio
async def test_non_voting_standby_member_is_denied_the_ca_private_keys(pair: Pair) -> None:
    spare_id, answers = pair.spare_server.service.member_id, []
    engine = pair.voter_server.service._engine
    engine.answer(spare_id, leader_calls.WANT_KEYS, orjson.dumps({"id": spare_id}), answers.append)
    assert "only to voters" in str(answers)


@pytest.mark.asyncio
async def test_force_new_cluster_right_after_bootstrap_keeps_the_configured_cluster_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The long poll interval ensures that the cluster size is not written as a setting before the quorum is lost.
    monkeypatch.setattr(limits, "JOIN_POLL_SECONDS", 3600)
    with Machines(tmp_path, 3, start=False) as machines:
        async with AsyncExitStack() as founders:
            await asyncio.gather(*(founders.enter_async_context(Server(machine.config())) for machine in machines))
        survivor = machines["m1"]
        async with Server(replace(survivor.config(), force_new_cluster=True)) as server:
            await asyncio.to_thread(kvserver, "token", "list", "--data-dir", survivor.data_dir)
            assert wanted_size(server.service._engine.machine.membership) == 3


@pytest.mark.asyncio
async def test_force_new_cluster_is_rejected_with_a_revoked_token(pair: Pair) -> None:
    await pair.spare_server.stop()
    await pair.command("token", "rotate")
    with pytest.raises(ConfigError, match="could make a second cluster"):
        async with Server(replace(pair.spare.config(), force_new_cluster=True)):
            pass


@pytest.mark.asyncio
async def test_force_new_cluster_is_rejected_while_a_known_peer_has_a_leader(pair: Pair) -> None:
    third = pair.machines.add("third")
    async with Server(third.config()):
        await eventually(lambda: len(ClusterDir(third.data_dir).others()) == 2)
    forced = replace(third.config(), force_new_cluster=True)
    for listed, asked in ((pair.spare, pair.spare.peer_address), (third, "")):
        with pytest.raises(ConfigError, match=f"would make a second cluster: the one at https://{asked}"):
            async with Server(replace(forced, join=(listed.peer_address,))):
                pass


@pytest.mark.asyncio
async def test_force_new_cluster_on_a_standby_member_logs_how_to_restore_the_missing_ca_keys(
    pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    await pair.spare_server.stop()
    await pair.voter_server.stop()
    async with Server(replace(pair.spare.config(), force_new_cluster=True)):
        assert "lacks the CA keys, so no machine can join it: run 'kvserver cert restore" in caplog.text
        await asyncio.to_thread(kvserver, "cert", "restore", pair.m1.home, "--data-dir", pair.spare.data_dir)
        newcomer = pair.machines.add("newcomer")
        async with Server(replace(newcomer.config(), join=(pair.spare.peer_address,))) as joined:
            assert joined.service.leader_id


@pytest.mark.asyncio
async def test_issuing_a_client_certificate_refuses_to_write_into_the_ca_directory(pair: Pair, tmp_path: Path) -> None:
    certs = CertDirectory(tmp_path / "certs")
    certs.create()
    before = read_files(certs.path, SAVED)
    assert "choose another directory" in await pair.command("cert", "client", "shop", "--out", certs.path, code=1)
    assert read_files(certs.path, SAVED) == before


@contextmanager
def days_later(days: int, *modules: ModuleType) -> Iterator[None]:
    clock = Mock(now=lambda zone: datetime.now(zone) + timedelta(days=days))
    with pytest.MonkeyPatch.context() as patches:
        for module in modules or (cert_renewer, issuing):
            patches.setattr(module, "datetime", clock)
        yield


@pytest.mark.asyncio
async def test_standby_member_with_a_fast_clock_warns_and_renews_its_certificates_only_once(
    pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    # Stop the voter's certificate renewer, because it would read the same patched clock as the standby member.
    pair.voter_server._cluster_manager._tasks[1].cancel()
    with patch.object(cert_renewer, "renew_locally") as looks, days_later(300, cert_renewer):
        await eventually(lambda: "renewed the certificates" in caplog.text)
        looks.reset_mock()
        await eventually(lambda: looks.call_count >= 3)
    assert caplog.text.count("renewed the certificates") == 1
    assert "clocks differ" in caplog.text


@pytest.fixture
def voter(tmp_path: Path) -> ClusterDir:
    home = ClusterDir(tmp_path)
    home.create()
    home.write(new_authorities(1))
    cert_renewer.renew_locally(Config(), home)
    return home


def renews(home: ClusterDir, day: int) -> bool:
    before = home.read("member.crt")
    with days_later(day):
        cert_renewer.renew_locally(Config(), home)
    return home.read("member.crt") != before


def test_a_certificate_signed_by_a_clock_that_was_ahead_is_replaced(voter: ClusterDir) -> None:
    assert [renews(voter, day) for day in (-20_000, 260, 270, 0, 0)] == [False, False, True, True, False]


def test_certificate_that_expires_with_its_ca_is_not_renewed(voter: ClusterDir) -> None:
    assert [renews(voter, AUTHORITY_DAYS + day) for day in (-30, -1, 0, 1)] == [True, False, False, False]


def test_certificate_renewal_fails_when_the_ca_has_expired(voter: ClusterDir) -> None:
    with pytest.raises(StartupError, match="the CA certificate has expired"):
        renews(voter, AUTHORITY_DAYS + 1)


def test_a_member_whose_ca_has_expired_still_starts(voter: ClusterDir, caplog: pytest.LogCaptureFixture) -> None:
    with days_later(AUTHORITY_DAYS + 1):
        cert_renewer.renew_at_start(Config(), voter)
    assert "the CA certificate has expired" in caplog.text


def test_ca_certificates_created_while_the_clock_was_ahead_are_valid_after_it_is_corrected(tmp_path: Path) -> None:
    home = ClusterDir(tmp_path)
    home.create()
    with days_later(100):
        home.write(new_authorities(1))
        cert_renewer.renew_locally(Config(), home)
    assert renews(home, 0)
    for name in ("members-ca.crt", "clients-ca.crt", "member.crt", "admin.crt"):
        assert x509.load_pem_x509_certificate((home.path / name).read_bytes()).not_valid_before_utc < datetime.now(UTC)
