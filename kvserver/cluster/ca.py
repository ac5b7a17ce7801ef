"""A cluster's member CA and client CA, in the file layout of ``kvserver cert init``.

The CA certificates and revocation lists are replicated. The keys are files on the voters, never in the WAL or
snapshots.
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
"""The files written by ``kvserver cert save``."""

MACHINE_CERTIFICATES = ("admin.crt", "console.crt", "member.crt")
"""Each machine's certificates: root user, client without a user, and member. All are renewed with ``member.crt``."""


@dataclass(frozen=True, slots=True)
class SigningRequest:
    """A machine's certificate signing request. The keys are PEM-encoded public keys."""

    name: str
    hosts: Sequence[str]
    member_key: str
    admin_key: str


class Authorities:
    """The member and client CAs, with their private keys.

    Raises:
        StartupError: A file is missing, or a key does not match its certificate.
    """

    def __init__(self, files: Mapping[str, str]) -> None:
        try:
            self._members, self._clients = (
                Authority.from_pem(files[certificate].encode(), files[key].encode(), (certificate, key))
                for certificate, key in zip((MEMBERS_CA, CLIENTS_CA), KEYS, strict=True)
            )
        except KeyError as error:
            raise StartupError(f"the CA files are incomplete: {error.args[0]} is missing") from None
        self._files = files

    def sign_machine(self, request: SigningRequest, days: int = CERTIFICATE_DAYS, *, member_id: int = 0) -> PemFiles:
        """Issue the :data:`MACHINE_CERTIFICATES`. With a member ID, revoking them also revokes their renewals."""

        def serial() -> int:
            return member_id and serial_in_lineage(member_id, request.member_key)

        # An X.509 common name may have at most 64 bytes.
        name = request.name.encode()[:64].decode(errors="ignore")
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
        """Issue a client certificate."""
        signed = self._clients.sign(
            key.encode(), name, (), is_server=False, days=days, names_user=names_user, serial=serial
        )
        return signed.decode()

    def revoke(self, serials: Collection[int]) -> PemFiles:
        """Return both revocation lists with these serials added, since a machine has certificates from both CAs."""
        return {
            name: authority.revoke(serials, self._files.get(name, "").encode()).decode()
            for name, authority in ((MEMBERS_REVOKED, self._members), (CLIENTS_REVOKED, self._clients))
        }


def new_authorities(cluster_id: int) -> PemFiles:
    """Create a member CA and a client CA, and return their files."""
    files: PemFiles = {}
    for side in ("members", "clients"):
        _, issued = Authority.create(f"kvserver {side} of {cluster_id:x}", AUTHORITY_DAYS)
        files |= {f"{side}-ca.crt": issued.certificate.decode(), f"{side}-ca.key": issued.key.decode()}
    return files


def fingerprint(files: Mapping[str, str]) -> str:
    """Return the SHA-256 fingerprint of the member CA, or "" if there is none."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(files[MEMBERS_CA])).hexdigest() if MEMBERS_CA in files else ""


def serial_of(certificate: str) -> int:
    """Return a certificate's serial number."""
    return x509.load_pem_x509_certificate(certificate.encode()).serial_number


def only(files: Mapping[str, str], names: Iterable[str]) -> PemFiles:
    """Return only the named files, in the order of ``names``."""
    return {name: files[name] for name in names if name in files}


def read_files(folder: Path, names: Iterable[str]) -> PemFiles:
    """Read the named files that exist in a directory."""
    return {
        name: read_file(folder / name).decode("utf-8-sig", "replace").replace("\r\n", "\n")
        for name in names
        if (folder / name).exists()
    }
