"""Issues CA, leaf and self-signed certificates.

The certificates satisfy the strictest verifiers: Go, Python 3.13+ (strict RFC 5280) and browsers, which check only the
alternative names and reject server certificates that are valid for much longer than a year.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvserver import limits
from kvserver.errors import StartupError
from kvserver.system.atomic_file import AtomicFile
from kvserver.system.bounded_input import read_file

CLOCK_LEEWAY = timedelta(hours=15)
"""How far certificates are backdated: a machine that mistakes local time for UTC is up to 14 hours ahead."""

AUTHORITY_NOT_BEFORE = datetime.fromtimestamp(limits.WALL_CLOCK_SECONDS_MIN, UTC)
"""When every CA becomes valid. Unlike a leaf, it cannot be reissued after the clock that dated it is corrected."""

_SERVER, _CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate and its private key in PEM form."""

    certificate: bytes
    key: bytes

    def write(self, certificate: Path, key: Path) -> None:
        """Write both files, replacing each atomically. Only the owner can read the key."""
        replace_file(key, self.key, 0o600)
        replace_file(certificate, self.certificate)


class Authority:
    """A certificate authority (CA): signs certificates and revocation lists."""

    def __init__(self, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self._certificate = certificate
        self._key = key

    @classmethod
    def create(cls, name: str, days: int) -> tuple[Authority, Issued]:
        """Create a CA; return it with its certificate and key for storage."""
        key = ec.generate_private_key(ec.SECP256R1())
        subject = _subject(name)
        builder = _builder(subject, subject, key.public_key(), days, since=AUTHORITY_NOT_BEFORE)
        builder = builder.add_extension(_usage(signs_others=True), critical=True)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        certificate = builder.sign(key, hashes.SHA256())
        return cls(certificate, key), _issued(certificate, key)

    @classmethod
    def load(cls, certificate: Path, key: Path) -> Authority:
        """Load a CA from its files.

        Raises:
            StartupError: a file is unreadable; the message names it.
        """
        try:
            return cls.from_pem(read_file(certificate), read_file(key), (str(certificate), str(key)))
        except OSError as error:
            raise StartupError(f"{error.filename}: {(error.strerror or str(error)).lower()}") from error

    @classmethod
    def from_pem(cls, certificate: bytes, key: bytes, names: tuple[str, str]) -> Authority:
        """Load a CA from a PEM certificate and key; ``names`` are the file names for error messages.

        Raises:
            StartupError: the data is invalid, or the key does not match or is not an ECDSA key.
        """
        try:
            loaded = x509.load_pem_x509_certificate(certificate)
            secret = serialization.load_pem_private_key(key, password=None)
        except (ValueError, TypeError) as error:
            raise StartupError(f"{names[0]} and {names[1]} are not a CA certificate and key: {error}") from error
        if secret.public_key() != loaded.public_key():
            raise StartupError(f"{names[1]} is not the key of {names[0]}")
        if not isinstance(secret, ec.EllipticCurvePrivateKey):
            raise StartupError(
                f"{names[1]} is not an ECDSA key, and kvserver signs certificates with no other kind: create new CAs "
                "with 'kvserver cert init DIR', or issue the certificates with this CA's own tools"
            )
        return cls(loaded, secret)

    def issue(self, name: str, hosts: Sequence[str], *, is_server: bool, days: int, names_user: bool = True) -> Issued:
        """Issue a certificate with a new key; the arguments are those of :meth:`sign`."""
        key = new_key()
        signed = self.sign(public_key_of(key), name, hosts, is_server=is_server, days=days, names_user=names_user)
        return Issued(signed, key)

    def sign(
        self,
        public_key: bytes,
        name: str,
        hosts: Sequence[str],
        *,
        is_server: bool,
        days: int,
        names_user: bool = True,
        serial: int = 0,
    ) -> bytes:
        """Sign a public key and return the certificate as PEM.

        Args:
            public_key: the holder's elliptic curve key as PEM; any other key raises ``ValueError``.
            name: the subject's name.
            hosts: the host names and IP addresses to cover.
            is_server: whether to allow server authentication; client authentication is always allowed.
            days: the validity period, capped at the CA's expiry.
            names_user: whether to use ``name`` as the common name, which authenticates the client as that user.
            serial: the serial number; random by default.

        Raises:
            StartupError: the CA has expired.
        """
        key = serialization.load_pem_public_key(public_key)
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise ValueError("the key to sign is not an elliptic curve key")
        until = self._certificate.not_valid_after_utc
        if until <= datetime.now(UTC):
            raise StartupError(f"the CA certificate has expired ({until:%Y-%m-%d}), or the system clock is wrong")
        subject = _subject(name) if names_user else _subject(name, NameOID.ORGANIZATIONAL_UNIT_NAME)
        builder = _builder(subject, self._certificate.subject, key, days, until=until, serial=serial)
        builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        builder = builder.add_extension(_usage(signs_others=False), critical=True)
        usages = [_SERVER, _CLIENT] if is_server else [_CLIENT]
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        if hosts:
            builder = builder.add_extension(_alt_names(hosts), critical=False)
        builder = builder.add_extension(self._identifier(), critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def revoke(self, serials: Iterable[int], former: bytes = b"") -> bytes:
        """Return a signed certificate revocation list (CRL) as PEM.

        Args:
            serials: the serial numbers to revoke.
            former: the previous CRL, whose entries are kept.
        """
        now = datetime.now(UTC).replace(microsecond=0)
        entries = list(x509.load_pem_x509_crl(former)) if former else []
        known = {entry.serial_number for entry in entries}
        for serial in sorted(set(serials) - known):
            entries.append(x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build())
        builder = x509.CertificateRevocationListBuilder(
            self._certificate.subject, now, self._certificate.not_valid_after_utc, revoked_certificates=entries
        )
        builder = builder.add_extension(x509.CRLNumber(int(now.timestamp())), critical=False)
        builder = builder.add_extension(self._identifier(), critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def _identifier(self) -> x509.AuthorityKeyIdentifier:
        identifier = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)


def new_key() -> bytes:
    """Return a new private key in PEM form."""
    return _pem_of(ec.generate_private_key(ec.SECP256R1()))


def public_key_of(key: bytes) -> bytes:
    """Return the public key of a private key, both as PEM."""
    public = serialization.load_pem_private_key(key, password=None).public_key()
    return public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def is_certificate_of(certificate: bytes, public_key: bytes, authority: bytes) -> bool:
    """Return whether a certificate is for this key and signed by this CA, ignoring dates. All arguments are PEM."""
    loaded = x509.load_pem_x509_certificate(certificate)
    try:
        loaded.verify_directly_issued_by(x509.load_pem_x509_certificate(authority))
    except (ValueError, InvalidSignature):
        return False
    return loaded.public_key() == serialization.load_pem_public_key(public_key)


def needs_renewal(certificate: Path, authority: Path, hosts: Sequence[str], now: datetime) -> bool:
    """Return whether a certificate is missing, lacks a host, is not yet valid, or is past two thirds of its lifetime.

    Dates count only if the CA can issue better ones.
    """
    found = _read(certificate, hosts)
    if found is None:
        return True
    issuer = x509.load_pem_x509_certificate(authority.read_bytes())
    # If the certificate is not valid yet, the signer's clock was ahead. Renew such a certificate only if the CA is
    # already valid, because a new certificate would be useless otherwise.
    if now < found.not_valid_before_utc:
        return issuer.not_valid_before_utc <= now
    return _renewal_of(found) <= now and found.not_valid_after_utc < issuer.not_valid_after_utc


def self_signed(name: str, hosts: Sequence[str], days: int) -> Issued:
    """Issue a self-signed certificate, which can also serve as its own CA file."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(name)
    builder = _builder(subject, subject, key.public_key(), days).add_extension(_usage(signs_others=True), critical=True)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage([_SERVER, _CLIENT]), critical=False)
    if hosts:
        builder = builder.add_extension(_alt_names(hosts), critical=False)
    return _issued(builder.sign(key, hashes.SHA256()), key)


def renew_self_signed(certificate: Path, key: Path, name: str, hosts: Sequence[str], days: int) -> datetime:
    """Create a self-signed certificate if the current one is missing, lacks a host, or is due for renewal.

    Returns:
        The next renewal time: two thirds into the certificate's lifetime.

    Raises:
        StartupError: the files cannot be written.
    """
    now = datetime.now(UTC)
    found = _read(certificate, hosts) if key.exists() else None
    if found is None or _renewal_of(found) <= now:
        issued = self_signed(name, hosts, days)
        try:
            certificate.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            issued.write(certificate, key)
        except OSError as error:
            raise StartupError(f"{error.filename}: {(error.strerror or str(error)).lower()}") from error
        found = x509.load_pem_x509_certificate(issued.certificate)
    return _renewal_of(found)


def _read(path: Path, hosts: Sequence[str]) -> x509.Certificate | None:
    """Return a file's certificate if it covers all the hosts, otherwise None."""
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (OSError, ValueError, x509.ExtensionNotFound):
        return None
    return certificate if all(one in names for one in _alt_names(hosts)) else None


def _renewal_of(certificate: x509.Certificate) -> datetime:
    begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return begin + (end - begin) * 2 / 3


def _subject(name: str, attribute: x509.ObjectIdentifier = NameOID.COMMON_NAME) -> x509.Name:
    return x509.Name([x509.NameAttribute(attribute, name)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    days: int,
    *,
    since: datetime | None = None,
    until: datetime | None = None,
    serial: int = 0,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC).replace(microsecond=0)
    end = now + timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(serial or x509.random_serial_number())
        .not_valid_before(min(now - CLOCK_LEEWAY, since or now))
        .not_valid_after(min(end, until) if until else end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _usage(*, signs_others: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_others,
        crl_sign=signs_others,
        encipher_only=False,
        decipher_only=False,
    )


def _alt_names(hosts: Sequence[str]) -> x509.SubjectAlternativeName:
    names: list[x509.GeneralName] = []
    for host in hosts:
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    return x509.SubjectAlternativeName(names)


def _issued(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Issued:
    return Issued(certificate.public_bytes(serialization.Encoding.PEM), _pem_of(key))


def _pem_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def replace_file(path: Path, data: bytes, mode: int = 0o644) -> None:
    """Write a file, atomically replacing any existing one."""
    with AtomicFile(path, mode, is_hidden=True) as new:
        new.file.write(data)
        new.commit()
