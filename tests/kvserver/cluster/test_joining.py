"""The one line on real processes: founding, tokens, certificates, coming back, and the way back from a backup."""

from __future__ import annotations

import os
import re
import shlex
import ssl
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from kvserver.cluster.bootstrap.cluster_dir import ClusterDir
from kvserver.cluster.bootstrap.join_tokens import JoinToken
from kvserver.cluster.ca import KEYS, SAVED, Authorities, read_files
from recipes.errors import ClientError
from recipes.sync import Client
from tests.kvserver.cluster.machines import JoiningProcess, Machines, context_of, exported, kvserver
from tests.kvserver.integration.secret_search import forms, stored
from tests.support.etcd import ETCDCTL
from tests.support.processes import NodeProcess
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def etcdctl(machine: JoiningProcess, *arguments: object) -> str:
    script = ["sh", "-c", '. "$0" && exec "$@"', machine.data_dir / "admin.env", ETCDCTL, "--command-timeout=60s"]
    return subprocess.check_output([*script, "--dial-timeout=60s", *map(str, arguments)], text=True)


def is_refused(machine: JoiningProcess, context: ssl.SSLContext) -> bool:
    try:
        machine.request("/version", context=context)
    except OSError:
        return True
    return False


def test_secure_cluster_bootstraps_leaks_no_secrets_and_restores_from_a_backup(tmp_path: Path) -> None:
    with Machines(tmp_path, args=["--log-level=debug"], start=False) as machines:
        m1, m2, m3 = machines
        tokens = [kvserver("token", "create")]
        machines.token_file.write_text(tokens[0])
        machines.start()
        etcdctl(m1, "put", "greeting", "hello")
        assert etcdctl(m3, "get", "greeting") == "greeting\nhello\n"
        assert (m1.data_dir / "admin.env").stat().st_mode & 0o077 == 0
        assert str(m1.data_dir / "admin.env") in m1.log()
        assert is_refused(m1, ssl.create_default_context(cafile=m1.home / "members-ca.crt"))

        shop, thief = (
            context_of(exported(kvserver("cert", "client", name, "--out", tmp_path / name, env=m2.admin_env())))
            for name in ("shop", "thief")
        )
        assert not is_refused(m1, thief)
        kvserver("cert", "revoke", "thief", env=m3.admin_env())
        until(lambda: all(is_refused(machine, thief) for machine in machines))
        lost_admin = context_of(m3.admin_env())
        until(lambda: "is a member" in kvserver("cert", "revoke", "m3", env=m1.admin_env(), code=1))
        kvserver("cert", "save", tmp_path / "authorities", env=m1.admin_env())
        tokens.append(kvserver("token", "rotate", "--data-dir", m2.data_dir))
        # This command returns only after m1 has applied the new token.
        kvserver("token", "list", env=m1.admin_env())
        etcdctl(m1, "defrag")
        etcdctl(m1, "snapshot", "save", tmp_path / "backup.db")

        for machine in machines:
            machine.kill()
        # All machines restart together, and their token file still contains the revoked token.
        machines.start()
        m1.wait_logged("is not valid in this cluster")
        for machine in machines:
            machine.kill()

        places = {"backup": (tmp_path / "backup.db").read_bytes()}
        for machine in machines:
            places |= {machine.name: machine.log().encode(), **stored(machine.data_dir)}
        machines.token_file.write_text(tokens[1])
        verifier = JoinToken.read(machines.token_file).verifier().stored_key.hex().encode()
        assert verifier in places[f"snapshots in {m1.data_dir}/member/snap"], "it searches where tokens would stand"
        assert verifier not in places["backup"]
        for secret in (token.strip().rpartition(".")[2] for token in tokens):
            for form in (bytes.fromhex(secret), *forms(secret)):
                assert [place for place, data in places.items() if form in data] == []
        for name, key in read_files(m1.home, KEYS).items():
            found = {place for place, data in places.items() if key.splitlines()[2].encode() in data}
            assert found == {str(machine.home / name) for machine in machines}

        for machine in machines:
            machine.wipe()
        machines.start(wait=False)
        for machine in machines:
            machine.wait_logged("it is lost")
        for machine in machines:
            assert not (m1.data_dir / "member" / "wal").exists(), "it begins only when all have the backup"
            saved = ("--authorities", tmp_path / "authorities")
            kvserver("restore", tmp_path / "backup.db", *saved, "--data-dir", machine.data_dir)
        machines.start()
        with Client(m3.client_url, tls=shop, timeout=60) as kv:
            assert kv.get("greeting").text == "hello"
        assert is_refused(m2, thief)
        assert not list(m1.data_dir.rglob("*.db"))
        kvserver("cert", "revoke", "shop", env=m1.admin_env())
        assert not is_refused(m1, lost_admin)
        kvserver("cert", "revoke", "m3", env=m1.admin_env())
        until(lambda: is_refused(m1, lost_admin))
        assert not is_refused(m1, context_of(m3.admin_env()))


def test_old_join_token_cannot_create_a_cluster_but_can_start_a_restored_one_with_new_cas(tmp_path: Path) -> None:
    with Machines(tmp_path, 1) as machines:
        (m1,) = machines
        before = context_of(m1.admin_env())
        etcdctl(m1, "put", "greeting", "hello")
        etcdctl(m1, "snapshot", "save", tmp_path / "backup.db")
        restore = ("restore", tmp_path / "backup.db", "--data-dir", m1.data_dir)
        assert "already contains member data" in kvserver(*restore, code=1)
        m1.wipe()
        machines.token_file.write_text(JoinToken(int(time.time()) - 2 * 86_400).text())
        m1.start(wait=False).wait_logged("it is lost")
        m1.stop()
        assert "clients need new certificates" in kvserver(*restore)
        m1.start()
        assert etcdctl(m1, "get", "greeting") == "greeting\nhello\n"
        assert is_refused(m1, before)


def test_start_without_join_refuses_a_staged_backup_and_its_advice_restores_it(tmp_path: Path) -> None:
    with NodeProcess() as lost, Client(lost.endpoint, timeout=60) as kv:
        kv.put("price", "2500")
        kv.maintenance.save_snapshot(tmp_path / "backup.db")
    data_dir = tmp_path / "restored"
    kvserver("restore", tmp_path / "backup.db", "--data-dir", data_dir)
    command = NodeProcess(data_dir=data_dir).command()
    refused = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert refused.returncode == 1
    advised = re.findall(r"--initial-snapshot=\S+backup\.db", refused.stderr)
    for args in (advised, []):
        with NodeProcess(data_dir=data_dir, args=args) as node, Client(node.endpoint, timeout=60) as kv:
            assert kv.get("price").text == "2500"


def test_command_that_salvage_prints_restores_a_cluster_with_its_certificates(tmp_path: Path) -> None:
    with Machines(tmp_path, 1) as machines:
        (m1,) = machines
        etcdctl(m1, "put", "greeting", "hello")
        shop, thief = (
            context_of(exported(kvserver("cert", "client", name, "--out", tmp_path / name, env=m1.admin_env())))
            for name in ("shop", "thief")
        )
        kvserver("cert", "revoke", "thief", env=m1.admin_env())
        until(lambda: is_refused(m1, thief))
        m1.kill()
        damaged = m1.data_dir.rename(tmp_path / "damaged data")
        advice = kvserver("salvage", "--data-dir", damaged, tmp_path / "salvaged.db")
        (command,) = (shlex.split(line) for line in advice.splitlines() if line.startswith("  kvserver "))
        kvserver(*(m1.data_dir if word == "NEW" else word for word in command[1:]))
        m1.start()
        with Client(m1.client_url, tls=shop, timeout=60) as kv:
            assert kv.get("greeting").text == "hello"
        assert is_refused(m1, thief)


def test_standby_member_receives_the_ca_private_keys_only_on_promotion_with_auth_enabled(tmp_path: Path) -> None:
    with Machines(tmp_path, 1, args=["--bcrypt-cost=4"]) as machines:
        m1, spare = machines["m1"], machines.add("spare")
        spare.args.append(f"--wal-dir={tmp_path / 'log'}")
        env = m1.admin_env()
        with m1.client() as kv:
            kv.auth.add_user("root", "secret")
            kv.auth.grant_role("root", "root")
            kv.auth.enable()

        first = JoinToken.read(machines.token_file).verifier().id
        second = kvserver("token", "create", env=env)
        assert first in kvserver("token", "list", env=env)
        kvserver("token", "revoke", first, env=env)
        spare.start(wait=False).wait_logged("the token is not accepted there")
        assert "spare" not in etcdctl(m1, "member", "list")
        assert os.listdir(spare.home) == ["machine.json"]
        machines.token_file.write_text(second)
        spare.wait_ready()
        assert JoinToken.read(machines.token_file).verifier().id in m1.log()

        printed = kvserver("cert", "client", "shop", "--out", tmp_path / "shop", env=spare.admin_env())
        with Client(m1.client_url, tls=context_of(exported(printed))) as kv, pytest.raises(ClientError, match="denied"):
            kv.put("a", "b")
        assert "is a member" in kvserver("cert", "revoke", "spare", env=env, code=1)

        # All certificates expire while the machines are stopped.
        authorities = Authorities(read_files(m1.home, SAVED))

        def expire(machine: JoiningProcess) -> None:
            home = ClusterDir(machine.data_dir)
            home.write(authorities.sign_machine(home.signing_request(machine.name, []), days=0))

        def is_renewed(machine: JoiningProcess) -> bool:
            shown = x509.load_pem_x509_certificate((machine.home / "member.crt").read_bytes())
            return (shown.not_valid_after_utc - datetime.now(UTC)).days > 365

        for machine in machines:
            machine.kill()
            expire(machine)
        machines.start()
        assert all(map(is_renewed, machines))

        # Running members renew their certificates without a join token.
        machines.token_file.unlink()
        for machine in machines:
            expire(machine)
        until(lambda: all(map(is_renewed, machines)))
        machines.token_file.write_text(second)

        def spare_id() -> str:
            return next(line for line in etcdctl(m1, "member", "list").splitlines() if "spare" in line).split(",")[0]

        # Remove the standby member twice: first while it is running, and then while it is stopped.
        for runs in (True, False):
            old, former = spare_id(), context_of(spare.admin_env())
            if not runs:
                spare.kill()
            etcdctl(m1, "member", "remove", old)
            machines.start(wait=False)
            until((spare.data_dir / f"replaced-{old}").exists)
            spare.wait_ready()
            assert spare_id() != old
            assert list((tmp_path / "log" / f"replaced-{old}").glob("*.wal"))
        kvserver("cert", "revoke", "spare", env=env)
        until(lambda: is_refused(m1, former))
        assert not is_refused(m1, context_of(spare.admin_env()))

        assert not read_files(spare.home, KEYS)
        etcdctl(m1, "member", "promote", spare_id())
        until(lambda: read_files(spare.home, KEYS) == read_files(m1.home, KEYS))
        assert not [machine.name for machine in machines if "Traceback" in machine.log()]


def test_member_can_change_its_address_and_force_new_cluster_is_ignored_on_the_next_restart(tmp_path: Path) -> None:
    with Machines(tmp_path, 1) as machines:
        m1, spare = machines["m1"], machines.add("spare").start()
        spare.kill()
        spare.args = ["--force-new-cluster"]
        assert spare.start(wait=False).wait_end() == 1
        assert "would make a second cluster" in spare.log()

        spare.port = machines.add("elsewhere").port
        moved = f"https://{spare.peer_address}"
        spare.args = [f"--initial-advertise-peer-urls={moved}"]
        spare.start()
        until(lambda: [moved] in [member["peerURLs"] for member in m1.members()])

        m1.kill()
        until(lambda: spare.request("/health")["health"] == "false")
        m1.args = ["--force-new-cluster"]
        m1.start()
        until(lambda: len(m1.members()) == 2 and any(spare.data_dir.glob("replaced-*")))
        ids = [member["ID"] for member in m1.members()]
        m1.kill()
        m1.start()
        assert "--force-new-cluster is ignored" in m1.log()
        assert [member["ID"] for member in m1.members()] == ids


def test_member_that_lost_its_data_disk_keeps_its_log_and_rejoins_as_advised(tmp_path: Path) -> None:
    with Machines(tmp_path, start=False) as machines:
        for machine in machines:
            machine.args.append(f"--wal-dir={tmp_path / f'log-{machine.name}'}")
        m1, _, m3 = machines.start()
        with m1.client() as kv:
            kv.put("greeting", "hello")
        m3.wipe()
        log = tmp_path / "log-m3"
        segments = {path: path.read_bytes() for path in log.glob("*.wal")}

        assert m3.start(wait=False).wait_end() != 0
        assert "empty the log's directory by moving its files elsewhere" in m3.log()
        assert segments
        assert {path: path.read_bytes() for path in log.glob("*.wal")} == segments

        log.rename(tmp_path / "kept")
        log.mkdir()
        m3.start(wait=False).wait_ready(SECONDS_MAX)
        with m3.client() as kv:
            assert kv.range("greeting").count == 1
