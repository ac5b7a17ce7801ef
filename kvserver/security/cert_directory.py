"""A directory with two private authorities and what they issued: one folder for each member and each client.

    members-ca.crt, members-ca.key    vouches for members, to each other and to clients
    clients-ca.crt, clients-ca.key    vouches for clients
    members/m1/                       all that the machine of member m1 needs, and nothing else
    clients/deploy/                   all that the client deploy needs
    issued.txt                        the serial number of each certificate that was ever issued, to revoke it
    clients-ca.crl, members-ca.crl    what was revoked; in the members' folders too

There are two since the peer port lets in whoever the members' authority vouches for: with one, each client could join
the members' talk. The authorities' keys stay here; this directory belongs on a machine that nobody else uses.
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
"""The longest that browsers accept of a server."""

APART_DAYS = 7
MEMBER_DAYS = range(CERTIFICATE_DAYS, 366, -1)
"""Members' certificates end a week apart, so that a forgotten renewal costs one member first. Each outlasts a year."""

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
"""In each member's certificate, so that programs on its machine reach it there."""

ISSUED = "issued.txt"

_CERTIFICATES = {"clients": "client.crt", "members": MEMBER_FILES["cert_file"]}
"""The certificate in each holder's folder, by the folder above."""

_HOST = re.compile(r"(\*\.)?[A-Za-z0-9_]([A-Za-z0-9._-]*[A-Za-z0-9])?")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")  # no common name is longer


class Listed(NamedTuple):
    """A certificate in ``kvserver cert list``; ``not_after`` is in seconds since 1970, or 0 if it is unknown."""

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
    """Issues certificates from a directory, and into it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.members_ca = path / "members-ca.crt"
        self.clients_ca = path / "clients-ca.crt"
        self._issued = path / ISSUED

    def create(self, days: int = AUTHORITY_DAYS) -> None:
        """Make the two authorities.

        Raises:
            StartupError: there are some already.
        """
        for certificate in (self.members_ca, self.clients_ca):
            if certificate.exists():
                raise StartupError(f"{certificate} exists already; what it vouched for would not count any more")
        self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
        for certificate in (self.members_ca, self.clients_ca):
            _, issued = Authority.create(f"kvserver {certificate.name.partition('-')[0]}", days)
            issued.write(certificate, certificate.with_suffix(".key"))

    def member(self, name: str, hosts: Sequence[str] = (), days: int = CERTIFICATE_DAYS) -> Path:
        """Issue a member's certificate, for the same hosts as before unless some are named; return its folder.

        Raises:
            StartupError: there is no authority here, or nothing is known of the hosts.
        """
        folder = self._folder("members", name)
        certificate = folder / MEMBER_FILES["cert_file"]
        named = list(hosts) or _hosts_of(certificate)
        if not named:
            raise StartupError(f"{name} has no certificate yet: name the hosts or addresses where others reach it")
        hosts = member_hosts(named)
        issued = self._authority(self.members_ca).issue(name, hosts, is_server=True, days=days)
        return self._write(folder, issued, certificate, folder / MEMBER_FILES["key_file"])

    def days_apart(self, name: str) -> int:
        """Return for how many days to issue a member's certificate, so that it does not end with another member's."""
        paths = (self.path / "members").glob(f"*/{_CERTIFICATES['members']}")
        expiries = (first_expiry(path.read_bytes()) for path in paths if path.parent.name != name)
        taken = [round(expiry.days_left(time.time())) for expiry in expiries if expiry is not None]
        return max(MEMBER_DAYS, key=lambda days: min([APART_DAYS, *(abs(days - other) for other in taken)]))

    def client(self, name: str, days: int = CERTIFICATE_DAYS, *, names_user: bool = True) -> Path:
        """Issue the certificate of a client; return its folder.

        Args:
            name: the client's name.
            days: how long the certificate is valid.
            names_user: whether the client is the user of that name without a password.

        Raises:
            StartupError: there is no authority here.
        """
        folder = self._folder("clients", name)
        authority = self._authority(self.clients_ca)
        issued = authority.issue(name, (), is_server=False, days=days, names_user=names_user)
        return self._write(folder, issued, folder / _CERTIFICATES["clients"], folder / "client.key")

    def revoke(self, name: str) -> tuple[Path, Path]:
        """Revoke all certificates that a client or a member ever got here; return its folder and the longer list.

        The lists are put into the folders of all members.

        Args:
            name: of a client or member; with ``clients/`` or ``members/`` before it if there are both.

        Raises:
            StartupError: there is no such client or member, or there are both.
        """
        kind, _, rest = name.rpartition("/")
        kinds = (kind,) if kind in _CERTIFICATES else tuple(_CERTIFICATES) if not kind else ()
        folders = [folder for one in kinds if (folder := self._folder(one, rest)).is_dir()]
        if not folders:
            raise StartupError(f"{self.path} has issued nothing to {name}")
        if len(folders) > 1:
            raise StartupError(f"there is a client and a member of that name: say clients/{name} or members/{name}")
        (folder,) = folders
        is_client = folder.parent.name == "clients"
        certificate = self.clients_ca if is_client else self.members_ca
        serials = {_serial_of((folder / _CERTIFICATES[folder.parent.name]).read_bytes())}
        if self._issued.exists():  # earlier ones: a certificate may be stolen and renewed since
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
                one = x509.load_pem_x509_certificate(path.read_bytes())
                found.append(Listed(holder, int(one.not_valid_after_utc.timestamp()), one.serial_number in revoked))
        except ValueError as error:
            raise StartupError(f"{path} is damaged: {error}") from error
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
            raise StartupError(f"{certificate} does not exist; make it with: kvserver cert init {self.path}")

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
    """Raise ``StartupError`` for a name that a certificate's holder cannot have."""
    if not _NAME.fullmatch(name):
        raise StartupError(f"{name!r} cannot be the name of a folder: at most 64 letters, digits and ._@- are allowed")


def member_hosts(named: Sequence[str]) -> list[str]:
    """Return the hosts of a member's certificate: these and the local ones. A URL is a ``StartupError``."""
    return list(dict.fromkeys((*map(_host, named), *LOCAL_HOSTS)))


def _serial_of(certificate: bytes) -> int:
    return x509.load_pem_x509_certificate(certificate).serial_number


def _host(text: str) -> str:
    """Return a host name or address as certificates have it.

    >>> _host("bücher.example"), _host("::1")
    ('xn--bcher-kva.example', '::1')

    Raises:
        StartupError: it is something else, such as a URL.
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
    """Return the hosts that a certificate is for; none if there is no such file."""
    if not certificate.exists():
        return []
    loaded = x509.load_pem_x509_certificate(certificate.read_bytes())
    names = loaded.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(name.value) for name in names]
