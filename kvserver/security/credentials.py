"""The one factory of TLS contexts: what one side of a node shows to its peers, and what it demands of them.

The files are looked at when a connection begins, and read again when one has changed: a new certificate, another
authority and a longer revocation list count from the next connection on. Files that do not fit each other, since only
half of them are replaced yet, leave the former ones in force, and the log says so. The revocation list is also polled,
and open connections of a revoked certificate are closed. It is read on a thread, since it may be long.

OpenSSL checks the chain, the dates and, where this node connects, the server's name. What etcd checks besides is
checked here after the handshake: allowed names, revocation by serial number, and whether a member comes from its own
address. OpenSSL checks nothing when a TLS 1.2 session is resumed, and Python cannot turn its session cache off, so the
serial numbers and the expiry of each chain are kept from the full handshake and checked again.
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from socket import socket
from typing import NamedTuple
from weakref import WeakKeyDictionary

from kvserver import limits
from kvserver.errors import StartupError
from kvserver.limits import INPUT_FILE_BYTES_MAX, INPUT_LARGE_FILE_BYTES_MAX
from kvserver.security import hostnames
from kvserver.security.revocation import lineage_of, revoked_serials
from kvserver.security.secure_socket import SecureSocket
from kvserver.security.settings import CIPHERS, VERSIONS, TlsSettings
from kvserver.security.tls_connection import TlsMachine
from kvserver.system.bounded_input import read_file
from kvserver.system.input_files import bounded_path

log = logging.getLogger(__name__)

_RENEWAL_RETRY = timedelta(minutes=1)
"""Pause after a certificate could not be renewed: the disk is full, for example."""

_Stamp = tuple[tuple[int, int, int] | None, ...]


class CertificateRefusedError(Exception):
    """The peer's certificate is valid, but not allowed here; says why."""


@dataclass(frozen=True, slots=True)
class CertificateFile:
    """A file of certificates as it was read: the flag that names it, without dashes, its path and its content."""

    flag: str
    path: str
    pem: bytes = field(repr=False)


class _Chain(NamedTuple):
    """A peer's certificates: their serial numbers, and when the first of them expires."""

    serials: tuple[int, ...]
    not_after: float


@dataclass(frozen=True, slots=True)
class _Loaded:
    """What the files held when they were read."""

    server: ssl.SSLContext | None
    client: ssl.SSLContext | None
    certificates: tuple[CertificateFile, ...]


class Credentials:
    """The contexts of one side of a node.

    Args:
        settings: the files and limits.
        protocols: the application protocols (ALPN) that the listening side knows, the preferred one first.
        connects: whether this side also opens connections.
        resolve: the name service.

    Raises:
        StartupError: a file cannot be used; names its flag.
    """

    def __init__(
        self,
        settings: TlsSettings,
        protocols: Sequence[str] = ("http/1.1",),
        *,
        connects: bool = False,
        resolve: hostnames.Resolve = hostnames.resolve,
    ) -> None:
        self.settings = settings
        self._protocols = protocols
        self._connects = connects
        self._resolve = resolve
        self._renewal: datetime | None = None
        self._renew()
        self._stamp = self._stamp_of_files()
        self._loaded = self._load()
        self._revoked: frozenset[int] = frozenset()
        self._revoked_stamp = _stamp(settings.crl_file)
        self._revoked = self._load_revoked()
        self._reading_revoked = asyncio.Lock()
        self._connections: WeakKeyDictionary[TlsMachine, tuple[int, ...]] = WeakKeyDictionary()
        self._resumable: dict[object, _Chain] = {}
        """By issuer and serial number of the peer's certificate, until it expires."""

    def accept(self, sock: socket) -> SecureSocket:
        """Return a connection that was accepted as one under TLS; its handshake is still to be made."""
        context = self._current().server
        assert context is not None, "whoever listens for TLS has a certificate"
        return SecureSocket(sock, TlsMachine(context, server_side=True))

    def connect(self, sock: socket, host: str) -> SecureSocket:
        """Return a connection that this node opened as one under TLS; its handshake is still to be made.

        Args:
            sock: the connection.
            host: the name or address that the server's certificate has to hold.
        """
        context = self._current().client
        if context is None:  # nothing is set
            context = self._client_context()
            self._loaded = replace(self._loaded, client=context)
        return SecureSocket(sock, TlsMachine(context, server_side=False, server_name=host))

    async def check(self, sock: SecureSocket, address: str = "") -> None:
        """Check the peer's certificate after the handshake; note its common name on the connection if that is a user.

        Args:
            sock: the connection.
            address: the IP address that the peer comes from, if its certificate has to be that machine's.

        Raises:
            CertificateRefusedError: it is not allowed.
        """
        settings = self.settings
        machine = sock.machine
        certificate = machine.certificate
        serials = self._resumable_serials(machine) if certificate and machine.is_resumable else None
        if settings.crl_file:
            serials = serials or _serials_of(machine)
            await self._refresh_revoked()
            if (serial := self._find_revoked(serials)) is not None:
                raise CertificateRefusedError(f"shows a certificate that was revoked (serial {serial:x})")
            self._connections[machine] = serials
        name = hostnames.common_name_of(certificate)
        if settings.allowed_common_names and name not in settings.allowed_common_names:
            raise CertificateRefusedError(
                f"shows a certificate of {name!r}, which is not among the allowed common names"
            )
        hosts = settings.allowed_host_names
        if hosts and not any(hostnames.is_for_host(certificate, host) for host in hosts):
            raise CertificateRefusedError("shows a certificate that is for none of the allowed host names")
        if address and settings.checks_address and not await hostnames.is_from(certificate, address, self._resolve):
            raise CertificateRefusedError(
                f"shows a certificate of {name!r} that is for another machine than the one it comes from; issue it for "
                f"this address too, or turn the check off with --{settings.flags}skip-client-san-verification"
            )
        if settings.client_cert_auth:
            machine.common_name = name

    def _resumable_serials(self, machine: TlsMachine) -> tuple[int, ...]:
        """Return the serial numbers of the chain with which a TLS 1.2 session began; refuse it after its expiry."""
        certificate, now = machine.certificate, time.time()
        key = certificate["issuer"], certificate["serialNumber"]
        if not machine.is_resumed:
            if key not in self._resumable:
                self._resumable = {one: chain for one, chain in self._resumable.items() if chain.not_after >= now}
            ends = (ssl.cert_time_to_seconds(one["notAfter"]) for one in machine.chain(verified=True))
            self._resumable[key] = _Chain(_serials_of(machine), min(ends))
        chain = self._resumable.get(key)
        if chain is None or chain.not_after < now:
            raise CertificateRefusedError("resumes the TLS session of a certificate that has expired")
        return chain.serials

    # -- revocation -----------------------------------------------------------------------------------------------

    async def watch_revocations(self) -> None:
        """Close the connections of certificates that get revoked, until cancelled."""
        while self.settings.crl_file:
            await asyncio.sleep(limits.TLS_REVOCATION_POLL_SECONDS)
            await self._refresh_revoked()

    def _find_revoked(self, serials: Sequence[int]) -> int | None:
        return next((serial for serial in serials if lineage_of(serial) in self._revoked), None)

    async def _refresh_revoked(self) -> None:
        """Read the revocation list if it has changed, and enforce it. New connections wait meanwhile."""
        path = self.settings.crl_file
        async with self._reading_revoked:
            stamp = _stamp(path)
            if stamp == self._revoked_stamp:
                return
            try:
                self._revoked = await asyncio.to_thread(self._load_revoked)
                log.info("read the changed revocation list", extra={"file": path, "revoked": len(self._revoked)})
            except StartupError as error:
                log.error(
                    "a changed revocation list cannot be used, the former stays in force", extra={"error": str(error)}
                )
            self._revoked_stamp = stamp
        for machine, serials in list(self._connections.items()):
            if (serial := self._find_revoked(serials)) is not None:
                del self._connections[machine]
                if abort := machine.abort and machine.abort():
                    log.info("closing a connection of a certificate that was revoked (serial %x)", serial)
                    abort()

    # -- files ----------------------------------------------------------------------------------------------------

    def certificate_files(self) -> tuple[CertificateFile, ...]:
        """Return the files of certificates and authorities that the next connection would be made with."""
        return self._current().certificates

    def _stamp_of_files(self) -> _Stamp:
        return tuple(_stamp(name) for name in self.settings.files if name != self.settings.crl_file)

    def _renew(self) -> None:
        """Make the certificate that the node makes for itself, if it is time."""
        generated, now = self.settings.generated, datetime.now(UTC)
        if generated is None or (self._renewal is not None and now < self._renewal):
            return
        self._renewal = now + _RENEWAL_RETRY
        from kvserver.security.issuing import renew_self_signed  # takes a tenth of a second to load

        self._renewal = renew_self_signed(
            Path(self.settings.cert_file),
            Path(self.settings.key_file),
            "kvserver",
            generated.hosts,
            365 * generated.years,
        )

    def _current(self) -> _Loaded:
        """Return what the files hold, read again if one of them has changed."""
        try:
            self._renew()
            stamp = self._stamp_of_files()
            if stamp != self._stamp:
                self._stamp = stamp
                self._loaded = self._load()
                log.info("read the changed TLS files", extra={"files": self.settings.files})
        except StartupError as error:
            log.error("changed TLS files cannot be used, the former ones stay in force", extra={"error": str(error)})
        return self._loaded

    def _load(self) -> _Loaded:
        server = self._server_context() if self.settings.cert_file else None
        client = self._client_context() if self._connects and self.settings.files else None
        settings = self.settings
        paths = {
            "cert-file": settings.cert_file,
            "trusted-ca-file": settings.trusted_ca_file,
            "client-cert-file": settings.client_cert_file if client else "",
        }
        files = (
            CertificateFile(settings.flags + flag, path, self._read(flag, path)) for flag, path in paths.items() if path
        )
        return _Loaded(server, client, tuple(files))

    def _server_context(self) -> ssl.SSLContext:
        settings = self.settings
        server = self._context(ssl.PROTOCOL_TLS_SERVER)
        self._load_pair(server, "cert-file", settings.cert_file, "key-file", settings.key_file)
        if settings.trusted_ca_file or settings.client_cert_auth:
            server.verify_mode = ssl.CERT_REQUIRED
            self._load_authorities(server)
        server.set_alpn_protocols(list(self._protocols))
        # Tickets to resume a session cost up to a third of a handshake, and clients of etcd do not use them.
        server.num_tickets = 0
        return server

    def _client_context(self) -> ssl.SSLContext:
        settings = self.settings
        client = self._context(ssl.PROTOCOL_TLS_CLIENT)
        client.hostname_checks_common_name = False
        if settings.generated is None:
            self._load_authorities(client)
        else:  # the others make theirs as well: there is nobody who vouches for them
            client.check_hostname = False
            client.verify_mode = ssl.CERT_NONE
        if settings.client_cert_file:
            self._load_pair(
                client, "client-cert-file", settings.client_cert_file, "client-key-file", settings.client_key_file
            )
        elif settings.cert_file:
            self._load_pair(client, "cert-file", settings.cert_file, "key-file", settings.key_file)
        return client

    def _context(self, purpose: int) -> ssl.SSLContext:
        settings = self.settings
        context = ssl.SSLContext(purpose)
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.minimum_version = ssl.TLSVersion[VERSIONS[settings.version_min]]
        if settings.version_max:
            context.maximum_version = ssl.TLSVersion[VERSIONS[settings.version_max]]
        ciphers = [CIPHERS[name] for name in settings.cipher_suites if name in CIPHERS]
        if ciphers:
            context.set_ciphers(":".join(ciphers))
        # Whatever stands in the file of authorities is one, as in Go: also an intermediate one without its root.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    def _load_authorities(self, context: ssl.SSLContext) -> None:
        path = self.settings.trusted_ca_file
        if not path:
            context.load_default_certs(ssl.Purpose.SERVER_AUTH if context.check_hostname else ssl.Purpose.CLIENT_AUTH)
            return
        try:
            with bounded_path(path) as checked:
                context.load_verify_locations(checked)
        except ssl.SSLError as error:
            raise self._error("trusted-ca-file", path, f"no certificates in PEM form ({error.reason})") from error
        except OSError as error:
            raise self._error("trusted-ca-file", path, (error.strerror or str(error)).lower()) from error

    def _load_pair(self, context: ssl.SSLContext, cert_flag: str, cert: str, key_flag: str, key: str) -> None:
        for flag, path in ((cert_flag, cert), (key_flag, key)):
            self._read(flag, path)
        try:
            context.load_cert_chain(cert, key, password=_no_password)
        except _EncryptedKeyError as error:
            reason = "the key is encrypted; give one that is not, readable by the node alone"
            raise self._error(key_flag, key, reason) from error
        except ssl.SSLError as error:
            raise self._error(
                cert_flag,
                cert,
                f"it and --{self.settings.flags}{key_flag}={key} do not load as a certificate with its key "
                f"({error.reason or error})",
            ) from error

    def _load_revoked(self) -> frozenset[int]:
        path = self.settings.crl_file
        if not path or (self.settings.crl_may_be_missing and not os.path.exists(path)):
            return self._revoked  # what was revoked stays so, also if the file is lost
        flag = "crl-file" if self.settings.flags else "client-crl-file"
        try:
            return frozenset(map(lineage_of, revoked_serials(self._read(flag, path, INPUT_LARGE_FILE_BYTES_MAX))))
        except ValueError as error:
            raise self._error(flag, path, f"no revocation list in PEM or DER form ({error})") from error

    def _read(self, flag: str, path: str, bytes_max: int = INPUT_FILE_BYTES_MAX) -> bytes:
        try:
            return read_file(path, bytes_max)
        except OSError as error:
            raise self._error(flag, path, (error.strerror or str(error)).lower()) from error

    def _error(self, flag: str, path: str, reason: str) -> StartupError:
        return StartupError(f"--{self.settings.flags}{flag}={path}: {reason}")


class _EncryptedKeyError(Exception):
    """The key is encrypted, and nobody is there to be asked for its password."""


def _serials_of(machine: TlsMachine) -> tuple[int, ...]:
    return tuple(int(one["serialNumber"], 16) for one in machine.chain(verified=False))


def _no_password() -> str:
    raise _EncryptedKeyError


def _stamp(path: str) -> tuple[int, int, int] | None:
    """Return what changes when a file does; None when it is missing."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size
