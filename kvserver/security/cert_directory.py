"""A directory with two private CAs and the certificates they issued, in one folder per member and client.

    members-ca.crt, members-ca.key    signs member certificates, for peers and clients to verify
    clients-ca.crt, clients-ca.key    signs client certificates
    members/m1/                       exactly the files that member m1 needs
    clients/deploy/                   the files that the client deploy needs
    issued.txt                        the serial number of every issued certificate, for revocation
    clients-ca.crl, members-ca.crl    revocation lists, also copied to the members' folders

There are two CAs because the peer port accepts any certificate from the members' CA: with a single CA, every client
could act as a peer. The CA keys stay here, so keep this directory on a private machine.
"""

from __future__ import annotations

import ipaddress
import re
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from kvserver.errors import StartupError
from kvserver.security.expiry import DAY_SECONDS, first_expiry, in_words
from kvserver.security.issuing import Authority, Issued, replace_file
from kvserver.security.revocation import revoked_serials
from kvserver.security.settings import CLIENTS_REVOKED, MEMBER_FILES, MEMBERS_REVOKED

AUTHORITY_DAYS = 3650
CERTIFICATE_DAYS = 397
"""The longest validity that browsers accept for a server certificate."""

APART_DAYS = 7
MEMBER_DAYS = range(CERTIFICATE_DAYS, 366, -1)
"""Expiries are staggered by a week, so a missed renewal hits one member first. Each lasts over a year."""

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
"""Added to every member certificate so that local programs can connect over loopback."""

ISSUED = "issued.txt"

_CERTIFICATES = {"clients": "client.crt", "members": MEMBER_FILES["cert_file"]}
"""The certificate's file name, by kind of holder."""

_HOST = re.compile(r"(\*\.)?[A-Za-z0-9_]([A-Za-z0-9._-]*[A-Za-z0-9])?")
# A name has at most 64 characters, which is the limit for an X.509 common name.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")


class Listed(NamedTuple):
    """A row of ``kvserver cert list``; ``not_after`` is a Unix timestamp, or 0 if unknown."""

    holder: str
    not_after: int
    is_revoked: bool = False


def listing(certificates: Iterable[Listed], now: float) -> str:
    """Return a table of each holder's latest certificate: the next to expire first, the revoked ones last."""
    latest = {(one.holder, one.is_revoked): one for one in sorted(certificates)}.values()
    rows = [("NAME", "EXPIRES", "STATUS")]
    for one in sorted(latest, key=lambda one: (one.is_revoked, one.not_after)):
        date, status = "unknown", "issued by an earlier release"
        if one.not_after:
            date = f"{datetime.fromtimestamp(one.not_after, UTC):%Y-%m-%dT%H:%M:%SZ}"
            status = in_words((one.not_after - now) / DAY_SECONDS)
        rows.append((one.holder, date, "revoked" if one.is_revoked else status))
    width = max(len(holder) for holder, _, _ in rows)
    return "".join(f"{holder:{width}}  {date:20}  {status}\n" for holder, date, status in rows)


class CertDirectory:
    """Issues, lists and revokes the certificates of one CA directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.members_ca = path / "members-ca.crt"
        self.clients_ca = path / "clients-ca.crt"
        self._issued = path / ISSUED

    def create(self, days: int = AUTHORITY_DAYS) -> None:
        """Create the two CAs.

        Raises:
            StartupError: a CA already exists.
        """
        for certificate in (self.members_ca, self.clients_ca):
            if certificate.exists():
                raise StartupError(f"{certificate} exists already; replacing it would invalidate its certificates")
        self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
        for certificate in (self.members_ca, self.clients_ca):
            _, issued = Authority.create(f"kvserver {certificate.name.partition('-')[0]}", days)
            issued.write(certificate, certificate.with_suffix(".key"))

    def member(self, name: str, hosts: Sequence[str] = (), days: int = CERTIFICATE_DAYS) -> Path:
        """Issue a member certificate and return its folder. ``hosts`` defaults to those of the previous certificate.

        Raises:
            StartupError: the CA is missing, or no hosts are known.
        """
        folder = self._folder("members", name)
        certificate = folder / MEMBER_FILES["cert_file"]
        named = list(hosts) or _hosts_of(certificate)
        if not named:
            raise StartupError(f"{name} has no certificate yet: specify its host names or IP addresses")
        hosts = member_hosts(named)
        issued = self._authority(self.members_ca).issue(name, hosts, is_server=True, days=days)
        return self._write(folder, issued, certificate, folder / MEMBER_FILES["key_file"])

    def days_apart(self, name: str) -> int:
        """Return a validity in days that staggers this member's expiry from those of the other members."""
        paths = (self.path / "members").glob(f"*/{_CERTIFICATES['members']}")
        expiries = (first_expiry(path.read_bytes()) for path in paths if path.parent.name != name)
        taken = [round(expiry.days_left(time.time())) for expiry in expiries if expiry is not None]
        return max(MEMBER_DAYS, key=lambda days: min([APART_DAYS, *(abs(days - other) for other in taken)]))

    def client(self, name: str, days: int = CERTIFICATE_DAYS, *, names_user: bool = True) -> Path:
        """Issue a client certificate and return its folder.

        Args:
            name: the client's name.
            days: the validity period.
            names_user: whether the certificate authenticates the client as the user ``name``.

        Raises:
            StartupError: the CA is missing.
        """
        folder = self._folder("clients", name)
        authority = self._authority(self.clients_ca)
        issued = authority.issue(name, (), is_server=False, days=days, names_user=names_user)
        return self._write(folder, issued, folder / _CERTIFICATES["clients"], folder / "client.key")

    def revoke(self, name: str) -> tuple[Path, Path]:
        """Revoke every certificate issued to a client or member; return its folder and the updated CRL.

        The CRLs are copied to every member's folder.

        Args:
            name: the client or member; prefix it with ``clients/`` or ``members/`` if ambiguous.

        Raises:
            StartupError: the name is unknown or ambiguous.
        """
        kind, _, rest = name.rpartition("/")
        kinds = (kind,) if kind in _CERTIFICATES else tuple(_CERTIFICATES) if not kind else ()
        folders = [folder for one in kinds if (folder := self._folder(one, rest)).is_dir()]
        if not folders:
            raise StartupError(f"{self.path} has issued no certificate to {name}")
        if len(folders) > 1:
            raise StartupError(f"both a client and a member have that name: use clients/{name} or members/{name}")
        (folder,) = folders
        is_client = folder.parent.name == "clients"
        certificate = self.clients_ca if is_client else self.members_ca
        serials = {_serial_of((folder / _CERTIFICATES[folder.parent.name]).read_bytes())}
        # Revoke the holder's earlier certificates too, because the stolen one may have been renewed since.
        if self._issued.exists():
            lines = [line.split() for line in self._issued.read_text().splitlines()]
            serials |= {int(line[1], 16) for line in lines if line[:1] == [f"{folder.parent.name}/{folder.name}"]}
        revoked = certificate.with_suffix(".crl")
        former = revoked.read_bytes() if revoked.exists() else b""
        replace_file(revoked, self._authority(certificate).revoke(serials, former))
        for member in (self.path / "members").glob("*/"):
            self._copy_revoked(member)
        return folder, revoked

    def listed(self) -> list[Listed]:
        """Return the CAs and the current certificate of each holder.

        Raises:
            StartupError: there is no CA here, or a file is damaged.
        """
        self._check_exists(self.members_ca)
        paths = {path.stem: path for path in (self.members_ca, self.clients_ca)}
        for kind, name in _CERTIFICATES.items():
            paths |= {f"{kind}/{path.parent.name}": path for path in self.path.glob(f"{kind}/*/{name}")}
        revoked: set[int] = set()
        found = []
        try:
            for path in self.path.glob("*-ca.crl"):
                revoked |= revoked_serials(path.read_bytes())
            for holder, path in paths.items():
                pem = path.read_bytes()
                found.append(Listed(holder, expiry_of(pem), _serial_of(pem) in revoked))
        except ValueError as error:
            raise StartupError(f"{path} is corrupt: {error}") from error
        return found

    def _copy_revoked(self, folder: Path) -> None:
        for name in (CLIENTS_REVOKED, MEMBERS_REVOKED):
            if (self.path / name).exists():
                replace_file(folder / name, (self.path / name).read_bytes())

    def _folder(self, kind: str, name: str) -> Path:
        check_name(name)
        return self.path / kind / name

    def _check_exists(self, certificate: Path) -> None:
        if not certificate.exists():
            raise StartupError(f"{certificate} does not exist; create it with: kvserver cert init {self.path}")

    def _authority(self, certificate: Path) -> Authority:
        self._check_exists(certificate)
        return Authority.load(certificate, certificate.with_suffix(".key"))

    def _write(self, folder: Path, issued: Issued, certificate: Path, key: Path) -> Path:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        with open(self._issued, "a") as file:
            file.write(f"{folder.parent.name}/{folder.name} {_serial_of(issued.certificate):x}\n")
        issued.write(certificate, key)
        (folder / self.members_ca.name).write_bytes(self.members_ca.read_bytes())
        if certificate.name == MEMBER_FILES["cert_file"]:
            (folder / self.clients_ca.name).write_bytes(self.clients_ca.read_bytes())
            self._copy_revoked(folder)
        return folder


def check_name(name: str) -> None:
    """Raise ``StartupError`` unless the name is valid for a certificate holder."""
    if not _NAME.fullmatch(name):
        raise StartupError(f"{name!r} is not a valid folder name: at most 64 letters, digits and ._@- are allowed")


def member_hosts(named: Sequence[str]) -> list[str]:
    """Return the given hosts plus the loopback names, for a member certificate. A URL raises ``StartupError``."""
    return list(dict.fromkeys((*map(_host, named), *LOCAL_HOSTS)))


def expiry_of(certificate: bytes) -> int:
    """Return a PEM certificate's expiry as a Unix timestamp."""
    return int(x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp())


def _serial_of(certificate: bytes) -> int:
    return x509.load_pem_x509_certificate(certificate).serial_number


def _host(text: str) -> str:
    """Normalize a host name or IP address for use in a certificate.

    >>> _host("bücher.example"), _host("::1")
    ('xn--bcher-kva.example', '::1')

    Raises:
        StartupError: the text is neither, for example a URL.
    """
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        pass
    try:
        name = text.encode("idna").decode()
    except UnicodeError:
        name = ""
    if not _HOST.fullmatch(name):
        raise StartupError(f"{text}: expected a host name or an IP address, without http:// and port")
    return name


def _hosts_of(certificate: Path) -> list[str]:
    """Return a certificate's subject alternative names, or an empty list if the file is missing."""
    if not certificate.exists():
        return []
    loaded = x509.load_pem_x509_certificate(certificate.read_bytes())
    names = loaded.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(name.value) for name in names]
