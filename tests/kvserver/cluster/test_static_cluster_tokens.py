"""Clusters that were founded by a list, or have certificates of their own, get tokens too."""

from __future__ import annotations

from pathlib import Path
from urllib.request import urlopen

import pytest

from kvserver.security.cert_directory import CertDirectory
from kvserver.security.settings import client_environment
from recipes.sync import Client
from tests.kvserver.cluster.machines import Machines, context_of, kvserver
from tests.support.clusters import OURS, ClusterProcesses, MemberProcess
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]


def metrics_of(member: MemberProcess) -> str:
    with urlopen(f"{member.client_url}/metrics", timeout=60) as answer:
        return str(answer.read().decode())


def test_plaintext_cluster_can_create_a_join_token(tmp_path: Path) -> None:
    cluster = ClusterProcesses(OURS)
    first, second, third = cluster.members.values()
    second.env["PYTHONPROFILEIMPORTTIME"] = "1"
    with cluster, Machines(tmp_path, 0) as machines:
        create = ("token", "create", "--data-dir", first.data_dir, "--peer-address", first.peer_url)
        with Client(third.endpoint, timeout=60) as kv:
            kv.put("greeting", "hello")
        assert "kvserver.server" in second.log_path.read_text()
        assert "kvserver.cluster" not in second.log_path.read_text()

        link = f'Remote="{third.founding_id:x}"}} 1'
        until(lambda: any("active_peers" in line and link in line for line in metrics_of(first).splitlines()))
        machines.token_file.write_text(kvserver(*create))
        machines.join.append(second.peer_url)
        with machines.add("new").start().client() as kv:
            assert kv.get("greeting", serializable=True).text == "hello"


def test_cluster_with_manual_certificates_admits_new_members_after_its_ca_keys_are_imported(tmp_path: Path) -> None:
    certs, other = CertDirectory(tmp_path / "certs"), CertDirectory(tmp_path / "other")
    certs.create()
    other.create()
    cluster = ClusterProcesses(OURS, 1, args=[f"--cert-dir={certs.member('m1', ['127.0.0.1'])}"])
    member = cluster["m1"]
    member.peer_url, member.initial = member.peer_url.replace("http:", "https:"), ()
    member.context = context_of(client_environment(certs.client("root")))
    certs.client("shop")
    with cluster, Machines(tmp_path, 0) as machines:
        here = ("--data-dir", member.data_dir)
        machines.token_file.write_text(kvserver("token", "create", *here, "--peer-address", member.peer_url))
        machines.join.append(member.peer_url)
        new = machines.add("new").start(wait=False)
        new.wait_logged("the cluster signs no certificates")
        assert "does not use these CAs" in kvserver("cert", "restore", other.path, *here, code=1)
        kvserver("cert", "restore", certs.path, *here)
        new.wait_ready()
        assert new.request("/version", context=member.context)
        kvserver("cert", "revoke", "shop", *here)
        until(lambda: "own revocation lists lack" in member.log_tail())

        member.stop()
        member.args = ["--join", member.peer_url, "--token-file", str(machines.token_file)]
        member.start()


def test_machines_that_bring_their_own_certificates_create_no_certificate_authority(tmp_path: Path) -> None:
    certs = CertDirectory(tmp_path / "certs")
    certs.create()
    with Machines(tmp_path, 1, start=False) as machines:
        machines.add("spare")
        for machine in machines:
            machine.args.append(f"--cert-dir={certs.member(machine.name, ['127.0.0.1'])}")
            machine.context = context_of(client_environment(certs.client("root")))
        machines.start()
        assert len(machines["m1"].members()) == 2
        assert not [path for machine in machines for path in machine.data_dir.rglob("*.key")]
