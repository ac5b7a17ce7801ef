"""Authorities and certificates for tests, as files."""

from __future__ import annotations

import ipaddress
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from kvserver.security.issuing import Authority, Issued


@dataclass(frozen=True, slots=True)
class Pair:
    """The files of a certificate and its key."""

    cert: Path
    key: Path

    def flags(self, side: str = "") -> list[str]:
        """Return the flags of a server that shows it; ``side`` is ``""`` or ``"peer-"``."""
        return [f"--{side}cert-file={self.cert}", f"--{side}key-file={self.key}"]

    def encrypted(self, key: Path, password: bytes) -> Pair:
        """Write an encrypted copy of the key to ``key``, and return the pair that has it."""
        private = serialization.load_pem_private_key(self.key.read_bytes(), None)
        layout = serialization.PrivateFormat.TraditionalOpenSSL
        encryption = serialization.BestAvailableEncryption(password)
        key.write_bytes(private.private_bytes(serialization.Encoding.PEM, layout, encryption))
        return Pair(self.cert, key)

    @property
    def serial(self) -> int:
        """Its serial number."""
        return x509.load_pem_x509_certificate(self.cert.read_bytes()).serial_number


class TestAuthority:
    """An authority with its files in a directory.

    Args:
        directory: for all files.
        name: of the authority.
    """

    __test__ = False

    def __init__(self, directory: Path, name: str = "ca") -> None:
        self._directory = directory
        self._name = name
        self.authority, self._issued = Authority.create(name, days=3650)
        self.file = directory / f"{name}.pem"
        self._issued.write(self.file, directory / f"{name}-key.pem")

    def server(self, name: str = "server", *hosts: str, days: int = 90) -> Pair:
        """Issue a certificate for a server, for this machine unless hosts are given."""
        hosts = hosts or ("127.0.0.1", "::1", "localhost")
        return self.write(name, self.authority.issue(name, hosts, is_server=True, days=days))

    def client(self, name: str = "client", *hosts: str, days: int = 90) -> Pair:
        """Issue a certificate for a client."""
        return self.write(name, self.authority.issue(name, hosts, is_server=False, days=days))

    def write(self, name: str, issued: Issued) -> Pair:
        """Keep an issued certificate among the others."""
        pair = Pair(self._directory / f"{name}.pem", self._directory / f"{name}-key.pem")
        issued.write(pair.cert, pair.key)
        return pair

    def revoke(self, path: Path, *revoked: Pair, form: serialization.Encoding = serialization.Encoding.PEM) -> None:
        """Write a revocation list."""
        certificate = x509.load_pem_x509_certificate(self._issued.certificate)
        now = datetime.now(UTC)
        builder = x509.CertificateRevocationListBuilder().issuer_name(certificate.subject)
        builder = builder.last_update(now).next_update(now + timedelta(days=1))
        for pair in revoked:
            entry = x509.RevokedCertificateBuilder().serial_number(pair.serial).revocation_date(now).build()
            builder = builder.add_revoked_certificate(entry)
        key = serialization.load_pem_private_key(self._issued.key, None)
        signed = builder.sign(key, hashes.SHA256())  # type: ignore[arg-type]
        fresh = path.with_suffix(".new")
        fresh.write_bytes(signed.public_bytes(form))
        fresh.replace(path)

    def context(self, client: Pair | None = None, protocols: tuple[str, ...] = ()) -> ssl.SSLContext:
        """Return a client's context that trusts this authority, as strict as Python can be."""
        context = ssl.create_default_context(cafile=self.file)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if protocols:
            context.set_alpn_protocols(list(protocols))
        if client is not None:
            context.load_cert_chain(client.cert, client.key)
        return context


def bare_certificate(
    path: Path, name: str, authority: Pair | None = None, *, days: tuple[float, float] = (-1, 365), is_ca: bool = False
) -> Pair:
    """Issue a certificate for 127.0.0.1 as short scripts do: without key usage and key identifiers.

    Args:
        path: of the certificate; its key is put beside it.
        name: its common name.
        authority: who signs it; it is an authority itself when None.
        days: from when until when it is valid, counted from now.
        is_ca: whether it is an intermediate CA.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    issuer = x509.load_pem_x509_certificate(authority.cert.read_bytes()).subject if authority else subject
    signer = serialization.load_pem_private_key(authority.key.read_bytes(), None) if authority else key
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    begin, end = (datetime.now(UTC) + timedelta(days=one) for one in days)
    certificate = (
        x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), begin, end)
        .add_extension(x509.BasicConstraints(ca=is_ca or authority is None, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .sign(signer, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    pair = Pair(path, path.with_suffix(".key"))
    Issued(certificate.public_bytes(pem), secret).write(pair.cert, pair.key)
    return pair
