"""A cluster that becomes a secure one, and changes all its certificates, while clients write: real processes."""

from __future__ import annotations

import json
import ssl
import urllib.request
from pathlib import Path

import pytest
from cryptography import x509

from recipes.client.transport.tls import Tls
from recipes.sync import Client
from tests.support.certificates import Pair, TestAuthority
from tests.support.clusters import ClusterProcesses, MemberProcess
from tests.support.processes import free_port
from tests.support.waiting import until
from tests.support.writing import writing

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]


def has_moved_on(acknowledged: list[int]) -> None:
    """Wait for further writes."""
    before = len(acknowledged)
    until(lambda: len(acknowledged) > before + 10, "no writes any more")


class Files:
    """The files of the members' and of the clients' side, which the cluster is told of once."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.member = Pair(directory / "member.pem", directory / "member-key.pem")
        self.client = Pair(directory / "client.pem", directory / "client-key.pem")
        self.members_ca, self.clients_ca = directory / "members-ca.pem", directory / "clients-ca.pem"
        self.tls = Tls(ca=self.members_ca, cert=self.client.cert, key=self.client.key)
        self.flags = [
            *self.member.flags(),
            f"--trusted-ca-file={self.clients_ca}",
            *self.member.flags("peer-"),
            f"--peer-trusted-ca-file={self.members_ca}",
        ]

    def trust(self, *authorities: tuple[TestAuthority, TestAuthority]) -> None:
        """Accept what these authorities issue, each pair one for members and one for clients."""
        _replace(self.members_ca, b"".join(members.file.read_bytes() for members, _ in authorities))
        _replace(self.clients_ca, b"".join(clients.file.read_bytes() for _, clients in authorities))

    def issue(self, members: TestAuthority, clients: TestAuthority) -> None:
        """Replace the certificates, keys first."""
        for target, issued in ((self.member, members.server("m")), (self.client, clients.client("c"))):
            _replace(target.key, issued.key.read_bytes())
            _replace(target.cert, issued.cert.read_bytes())


def _replace(path: Path, data: bytes) -> None:
    fresh = path.with_suffix(".fresh")
    fresh.write_bytes(data)
    fresh.replace(path)


def authorities(directory: Path, name: str) -> tuple[TestAuthority, TestAuthority]:
    """Return an authority for members and one for clients."""
    (directory / name).mkdir()
    return TestAuthority(directory / name, "members"), TestAuthority(directory / name, "clients")


def peer_urls(member: MemberProcess) -> set[str]:
    """Return where the members are, as one of them knows it."""
    with urllib.request.urlopen(f"{member.client_url}/v2/members", timeout=10, context=member.context) as answer:
        return {url for one in json.load(answer)["members"] for url in one["peerURLs"]}


def serial_shown(member: MemberProcess) -> int:
    """Return the serial number of the certificate that a member shows to new clients."""
    certificate = ssl.get_server_certificate(("127.0.0.1", member.port))
    return x509.load_pem_x509_certificate(certificate.encode()).serial_number


def test_cluster_enables_tls_and_rotates_its_ca_under_writes(tmp_path: Path) -> None:
    files = Files(tmp_path)
    old, new = authorities(tmp_path, "old"), authorities(tmp_path, "new")
    files.trust(old)
    files.issue(*old)
    with ClusterProcesses() as cluster:
        members = list(cluster.members.values())
        with writing(cluster.endpoints, "plain/") as plain:
            has_moved_on(plain)
            # All members get certificates, and an encrypted port for clients beside the plain one.
            secure_urls = {member.name: f"https://127.0.0.1:{free_port()}" for member in members}
            for member in members:
                urls = f"{member.client_url},{secure_urls[member.name]}"
                both = [f"--listen-client-urls={urls}", f"--advertise-client-urls={urls}"]
                member.stop()
                member.args = [*files.flags, *both]
                member.start()
            has_moved_on(plain)
            with writing(",".join(secure_urls.values()), "tls/", files.tls) as encrypted:
                has_moved_on(encrypted)
                # Switch the peer URLs to TLS, one member at a time.
                for member in members:
                    member_id = member.founding_id
                    member.peer_url = member.peer_url.replace("http:", "https:")
                    with Client(",".join(secure_urls.values()), tls=files.tls, timeout=30) as kv:
                        kv.cluster.update_member(member_id, [member.peer_url])
                    member.stop()
                    member.start()
                    has_moved_on(encrypted)
                has_moved_on(plain)
                assert peer_urls(members[0]) == {member.peer_url for member in members}
                # Rotate the CA in three steps: trust both CAs, issue certificates from the new CA, and stop trusting
                # the old CA.
                for step in (lambda: files.trust(old, new), lambda: files.issue(*new), lambda: files.trust(new)):
                    step()
                    has_moved_on(encrypted)
        for member in members:
            member.port = int(secure_urls[member.name].rpartition(":")[2])
            assert serial_shown(member) == files.member.serial
        # Restart a member, so that its peers have to accept its new certificate on new connections.
        members[0].stop()
        members[0].context = new[0].context(files.client)
        members[0].start()
        with Client(members[0].endpoint, tls=files.tls, timeout=30) as kv:
            for prefix, acknowledged in (("plain/", plain), ("tls/", encrypted)):
                assert {int(item.text) for item in kv.range(prefix, prefix=True)} >= set(acknowledged)
