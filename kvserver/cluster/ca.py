"""The two authorities of a cluster, for members and for clients, as the files that ``kvserver cert init`` makes.

Their certificates and revocation lists are replicated. Their keys are files on the voters, and in no log or snapshot.
"""

from __future__ import annotations

import hashlib
import ssl
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509

from kvserver.errors import StartupError
from kvserver.security.cert_directory import AUTHORITY_DAYS, CERTIFICATE_DAYS, ISSUED, member_hosts
from kvserver.security.issuing import Authority
from kvserver.security.revocation import serial_in_lineage
from kvserver.security.settings import CLIENTS_REVOKED, MEMBERS_REVOKED
from kvserver.system.bounded_input import read_file

PemFiles = dict[str, str]
"""The contents of files by name."""

MEMBERS_CA, CLIENTS_CA = "members-ca.crt", "clients-ca.crt"
PUBLIC = (MEMBERS_CA, CLIENTS_CA, MEMBERS_REVOKED, CLIENTS_REVOKED)
KEYS = ("members-ca.key", "clients-ca.key")
SAVED = (*PUBLIC, *KEYS, ISSUED)
"""What ``kvserver cert save`` writes."""

MACHINE_CERTIFICATES = ("admin.crt", "console.crt", "member.crt")
"""What each machine gets: the user root, a client that is no user, and the member. The last one dates them all."""


@dataclass(frozen=True, slots=True)
class SigningRequest:
    """What a machine wants certificates for; the keys are public ones in PEM form."""

    name: str
    hosts: Sequence[str]
    member_key: str
    admin_key: str


class Authorities:
    """Both authorities with their keys.

    Raises:
        StartupError: a file is missing, or a key is not that of its certificate.
    """

    def __init__(self, files: Mapping[str, str]) -> None:
        try:
            self._members, self._clients = (
                Authority.from_pem(files[certificate].encode(), files[key].encode(), (certificate, key))
                for certificate, key in zip((MEMBERS_CA, CLIENTS_CA), KEYS, strict=True)
            )
        except KeyError as error:
            raise StartupError(f"the authorities are not complete: {error.args[0]} is missing") from None
        self._files = files

    def sign_machine(self, request: SigningRequest, days: int = CERTIFICATE_DAYS, *, member_id: int = 0) -> PemFiles:
        """Return the :data:`MACHINE_CERTIFICATES`; with a member id they are revoked together with their renewals."""

        def serial() -> int:
            return member_id and serial_in_lineage(member_id, request.member_key)

        name = request.name.encode()[:64].decode(errors="ignore")  # the longest common name
        hosts = member_hosts(request.hosts)
        member = self._members.sign(
            request.member_key.encode(), name, hosts, is_server=True, days=days, serial=serial()
        )
        return {
            "admin.crt": self.sign_client(request.admin_key, "root", days, names_user=True, serial=serial()),
            "console.crt": self.sign_client(request.admin_key, "console", days, names_user=False, serial=serial()),
            "member.crt": member.decode(),
        }

    def sign_client(self, key: str, name: str, days: int, *, names_user: bool, serial: int = 0) -> str:
        """Return the certificate of a client."""
        signed = self._clients.sign(
            key.encode(), name, (), is_server=False, days=days, names_user=names_user, serial=serial
        )
        return signed.decode()

    def revoke(self, serials: Collection[int]) -> PemFiles:
        """Return both revocation lists with these serial numbers added: a machine has certificates of both."""
        return {
            name: authority.revoke(serials, self._files.get(name, "").encode()).decode()
            for name, authority in ((MEMBERS_REVOKED, self._members), (CLIENTS_REVOKED, self._clients))
        }


def new_authorities(cluster_id: int) -> PemFiles:
    """Return the files of two new authorities."""
    files: PemFiles = {}
    for side in ("members", "clients"):
        _, issued = Authority.create(f"kvserver {side} of {cluster_id:x}", AUTHORITY_DAYS)
        files |= {f"{side}-ca.crt": issued.certificate.decode(), f"{side}-ca.key": issued.key.decode()}
    return files


def fingerprint(files: Mapping[str, str]) -> str:
    """Return the SHA-256 of the members' authority; empty if there is none."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(files[MEMBERS_CA])).hexdigest() if MEMBERS_CA in files else ""


def serial_of(certificate: str) -> int:
    """Return a certificate's serial number."""
    return x509.load_pem_x509_certificate(certificate.encode()).serial_number


def only(files: Mapping[str, str], names: Iterable[str]) -> PemFiles:
    """Return the files that have one of these names, in their order."""
    return {name: files[name] for name in names if name in files}


def read_files(folder: Path, names: Iterable[str]) -> PemFiles:
    """Return those of some files that are in a folder."""
    return {
        name: read_file(folder / name).decode("utf-8-sig", "replace").replace("\r\n", "\n")
        for name in names
        if (folder / name).exists()
    }
