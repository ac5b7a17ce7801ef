"""Who is let in, and who is not, is the same as at genuine etcd with the same flags."""

from __future__ import annotations

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from tests.support.certificates import Pair, TestAuthority
from tests.support.clusters import OURS, MemberProcess
from tests.support.etcd import OLD, newest

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@dataclass(frozen=True, slots=True)
class Caller:
    """A client certificate, and whether each port lets it in."""

    pair: Pair | None
    by_clients_port: bool
    by_peers_port: bool


def for_servers_only(directory: Path) -> Pair:
    """Return a certificate that is not for clients."""
    key = serialization.load_pem_private_key((directory / "ca-key.pem").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    authority = x509.load_pem_x509_certificate((directory / "ca.pem").read_bytes())
    own = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "member")]))
        .issuer_name(authority.subject)
        .public_key(own.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pair = Pair(directory / "for-servers.pem", directory / "for-servers-key.pem")
    pair.cert.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    form = serialization.PrivateFormat.PKCS8
    pair.key.write_bytes(own.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()))
    return pair


@pytest.fixture(scope="module")
def callers(tmp_path_factory: pytest.TempPathFactory) -> tuple[TestAuthority, list[str], dict[str, Caller]]:
    """The authority, the flags of the servers, and who comes."""
    directory = tmp_path_factory.mktemp("callers")
    authority = TestAuthority(directory)
    stranger = TestAuthority(tmp_path_factory.mktemp("strangers"))
    revoked = authority.client("revoked")
    authority.revoke(directory / "crl", revoked, form=serialization.Encoding.DER)
    member = authority.server("member", "127.0.0.1")
    flags = [
        *member.flags(),
        f"--trusted-ca-file={authority.file}",
        f"--client-crl-file={directory / 'crl'}",
        *member.flags("peer-"),
        f"--peer-trusted-ca-file={authority.file}",
        f"--peer-crl-file={directory / 'crl'}",
        "--peer-cert-allowed-cn=member,revoked,elsewhere",
    ]
    return (
        authority,
        flags,
        {
            "a member": Caller(member, True, True),
            "a client": Caller(authority.client("client"), True, False),
            "a member elsewhere": Caller(authority.client("elsewhere", "127.0.0.9"), True, False),
            "nobody": Caller(None, False, False),
            "a stranger": Caller(stranger.client("member"), False, False),
            "one whose time is over": Caller(authority.client("member-before", days=0), False, False),
            "one that was revoked": Caller(revoked, False, False),
            "a server": Caller(for_servers_only(directory), False, False),
        },
    )


def is_served(port: int, context: ssl.SSLContext) -> bool:
    """Tell whether a port answers a request over TLS."""
    with socket.create_connection(("127.0.0.1", port), 10) as plain:
        try:
            with context.wrap_socket(plain, server_hostname="127.0.0.1") as sock:
                sock.sendall(b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
                return sock.recv(100).startswith(b"HTTP/1.1 200")
        except OSError:
            return False


@pytest.mark.parametrize("program", [OURS, (newest().etcd,)], ids=["ours", "etcd"])
def test_client_and_peer_tls_ports_accept_the_same_certificates_as_etcd(
    program: tuple[str, ...], callers: tuple[TestAuthority, list[str], dict[str, Caller]]
) -> None:
    if program != OURS and newest() == OLD:
        pytest.skip("there is no etcd 3.7 without Go")
    authority, flags, known = callers
    server = MemberProcess(program, "m1", args=flags)
    server.peer_url = server.peer_url.replace("http:", "https:")
    server.initial = (f"--initial-cluster=m1={server.peer_url}",)
    server.context = authority.context(known["a member"].pair)
    contexts = {name: authority.context(caller.pair) for name, caller in known.items()}
    with server, ThreadPoolExecutor(8) as threads:
        peer_port = int(server.peer_url.rpartition(":")[2])
        by_clients = dict(
            zip(known, threads.map(lambda one: is_served(server.port, one), contexts.values()), strict=True)
        )
        by_peers = dict(zip(known, threads.map(lambda one: is_served(peer_port, one), contexts.values()), strict=True))
    assert by_clients == {name: caller.by_clients_port for name, caller in known.items()}
    assert by_peers == {name: caller.by_peers_port for name, caller in known.items()}
