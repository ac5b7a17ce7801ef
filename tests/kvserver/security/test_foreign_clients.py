"""Clients that others wrote, over TLS, with certificates as ``kvserver cert`` makes them."""

from __future__ import annotations

import os
import re
import shutil
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

import etcd3gw
import grpc
import pytest

from kvserver.commands.cert import main
from kvserver.proto import rpc_pb2
from kvserver.security.settings import client_environment
from recipes.client.transport.tls import Tls
from recipes.sync import Client
from tests.support.etcd import newest
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]

KVCTL = (sys.executable, "-m", "recipes.ctl")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a client; the member's is beside it."""
    certs = tmp_path_factory.mktemp("certs")
    for arguments in (["init", certs], ["member", certs, "m1", "127.0.0.1"], ["client", certs, "deploy"]):
        assert main([str(word) for word in arguments]) == 0
    return certs / "clients" / "deploy"


@pytest.fixture(scope="module")
def node(folder: Path) -> Iterator[NodeProcess]:
    process = NodeProcess(args=[f"--cert-dir={folder.parents[1] / 'members' / 'm1'}"])
    process.context = ssl.create_default_context(cafile=folder / "members-ca.crt")
    process.context.load_cert_chain(folder / "client.crt", folder / "client.key")
    with process:
        yield process


def run(command: Sequence[str], node: NodeProcess, folder: Path) -> str:
    environment = {**os.environ, "ETCDCTL_ENDPOINTS": node.client_url, **client_environment(folder)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_etcdctl_works_over_mutual_tls(node: NodeProcess, folder: Path) -> None:
    assert run([newest().etcdctl, "put", "go", "1"], node, folder) == "OK\n"
    assert run([newest().etcdctl, "get", "go", "--print-value-only"], node, folder) == "1\n"
    assert run([newest().etcdctl, "endpoint", "health", "--cluster", "-w", "json"], node, folder).count("true") == 1


@pytest.mark.parametrize("command", ["get a", "services"])
@pytest.mark.parametrize(
    ("scheme", "has_ca", "remedy"),
    [
        ("http", False, "use https://.*KVCTL_CACERT, KVCTL_CERT, KVCTL_KEY.*'kvserver cert client' issues them"),
        ("https", False, "KVCTL_CACERT.*KVCTL_CERT and KVCTL_KEY.*kvserver cert client"),
        ("https", True, "kvserver cert client"),
    ],
)
def test_kvctl_without_tls_settings_prints_the_remedy_once(
    node: NodeProcess, folder: Path, command: str, scheme: str, has_ca: bool, remedy: str
) -> None:
    port = node.client_url.rpartition(":")[2]
    flags = [f"--endpoints={scheme}://127.0.0.1:{port},{scheme}://localhost:{port}", "--command-timeout=2s"]
    if has_ca:
        flags.append(f"--cacert={folder / 'members-ca.crt'}")
    done = subprocess.run([*KVCTL, *command.split(), *flags], capture_output=True, text=True, timeout=60, check=False)
    first, *rest = done.stderr.splitlines()
    assert done.returncode != 0
    assert re.search(remedy, first), first
    assert all(line.startswith("Error: ") for line in rest), done.stderr


def test_grpcio_client_writes_over_mutual_tls(node: NodeProcess, folder: Path) -> None:
    credentials = grpc.ssl_channel_credentials(
        (folder / "members-ca.crt").read_bytes(),
        (folder / "client.key").read_bytes(),
        (folder / "client.crt").read_bytes(),
    )
    with grpc.secure_channel(node.endpoint, credentials) as channel:
        request = rpc_pb2.PutRequest(key=b"grpcio", value=b"1").SerializeToString()
        answer = channel.unary_unary("/etcdserverpb.KV/Put")(request, timeout=30)
        assert rpc_pb2.PutResponse.FromString(answer).header.revision > 1


def test_curl_writes_through_the_gateway_over_mutual_tls(node: NodeProcess, folder: Path) -> None:
    curl = shutil.which("curl")
    if curl is None:
        pytest.skip("curl is not installed")
    files = ["--cacert", folder / "members-ca.crt", "--cert", folder / "client.crt", "--key", folder / "client.key"]
    command = [curl, "-sS", *map(str, files), f"{node.client_url}/v3/kv/put", "-d", '{"key":"Zm9v","value":"YmFy"}']
    assert '"revision"' in run(command, node, folder)


def test_etcd3gw_reads_and_writes_over_mutual_tls(
    node: NodeProcess, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
        # In `requests`, these variables would override the CA file that the client is given.
        monkeypatch.delenv(name, raising=False)
    client = etcd3gw.client(
        host="127.0.0.1",
        port=node.port,
        protocol="https",
        ca_cert=str(folder / "members-ca.crt"),
        cert_cert=str(folder / "client.crt"),
        cert_key=str(folder / "client.key"),
    )
    client.put("gw", "1")
    assert client.get("gw") == [b"1"]


def test_recipes_client_and_kvctl_work_over_mutual_tls(node: NodeProcess, folder: Path) -> None:
    tls = Tls(ca=folder / "members-ca.crt", cert=folder / "client.crt", key=folder / "client.key")
    with Client(node.endpoint, tls=tls) as kv:
        kv.put("recipes", "1")
        assert run([*KVCTL, "get", "recipes", "--print-value-only"], node, folder) == "1\n"


def test_kvctl_suggests_https_for_a_tls_port(node: NodeProcess) -> None:
    command = [*KVCTL, f"--endpoints=http://{node.endpoint}", "--command-timeout=500ms", "get", "k"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert "this port is encrypted: use https:// in its endpoint" in done.stderr


def test_urllib_reads_health_over_tls(node: NodeProcess) -> None:
    with urllib.request.urlopen(f"{node.client_url}/health", timeout=30, context=node.context) as answer:
        assert answer.read() == b'{"health":"true","reason":""}'
