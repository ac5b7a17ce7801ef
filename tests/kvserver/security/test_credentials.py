"""The files of TLS: what is wrong with them is named, and changes of them count."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from kvserver.errors import StartupError
from kvserver.security import issuing
from kvserver.security.credentials import Credentials
from kvserver.security.settings import Generated, TlsSettings
from tests.support.certificates import Pair, TestAuthority


def settings(pair: Pair, **others: object) -> TlsSettings:
    return TlsSettings(cert_file=str(pair.cert), key_file=str(pair.key), **others)  # type: ignore[arg-type]


Spoil = Callable[[Path, TestAuthority], TlsSettings]


def missing_key(directory: Path, authority: TestAuthority) -> TlsSettings:
    return settings(Pair(authority.server().cert, directory / "no"))


def wrong_key(directory: Path, authority: TestAuthority) -> TlsSettings:
    return settings(Pair(authority.server().cert, authority.server("other").key))


def encrypted_key(directory: Path, authority: TestAuthority) -> TlsSettings:
    return settings(authority.server().encrypted(directory / "encrypted.pem", b"secret"))


def authorities_without_any(directory: Path, authority: TestAuthority) -> TlsSettings:
    (directory / "empty").write_text("nothing")
    return settings(authority.server(), trusted_ca_file=str(directory / "empty"))


def no_revocation_list(directory: Path, authority: TestAuthority) -> TlsSettings:
    (directory / "empty").write_text("nothing")
    return settings(authority.server(), crl_file=str(directory / "empty"))


@pytest.mark.parametrize(
    ("spoil", "text"),
    [
        (missing_key, "--key-file=.*/no: no such file or directory"),
        (wrong_key, "--cert-file=.* does not form a valid key pair with --key-file="),
        (encrypted_key, "--key-file=.*: the key is encrypted; use an unencrypted key"),
        (authorities_without_any, "--trusted-ca-file=.*/empty: no PEM certificates found"),
        (no_revocation_list, "--client-crl-file=.*/empty: not a PEM or DER revocation list"),
    ],
)
def test_unusable_tls_file_is_reported_with_its_flag(
    spoil: Spoil, text: str, tmp_path: Path, authority: TestAuthority
) -> None:
    with pytest.raises(StartupError, match=text):
        Credentials(spoil(tmp_path, authority))


def test_auto_tls_certificate_is_reused_and_renewed_before_it_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair(tmp_path / "fixtures" / "cert.pem", tmp_path / "fixtures" / "key.pem")
    generated = settings(pair, generated=Generated(("127.0.0.1", "localhost"), 1))
    Credentials(generated)
    first = pair.serial
    assert pair.key.stat().st_mode & 0o777 == 0o600
    certificate = x509.load_pem_x509_certificate(pair.cert.read_bytes())
    assert certificate.not_valid_after_utc > datetime.now(UTC) + timedelta(days=364)
    Credentials(generated)
    assert pair.serial == first, "another start shows the same certificate"

    class Later(datetime):
        @classmethod
        def now(cls, tz: object = None) -> datetime:  # type: ignore[override]
            return datetime.now(UTC) + timedelta(days=300)

    monkeypatch.setattr(issuing, "datetime", Later)
    Credentials(generated)
    assert pair.serial != first


def test_generated_certificate_is_reissued_when_the_hosts_change(tmp_path: Path) -> None:
    pair = Pair(tmp_path / "cert.pem", tmp_path / "key.pem")
    Credentials(settings(pair, generated=Generated(("127.0.0.1",), 1)))
    first = pair.serial
    Credentials(settings(pair, generated=Generated(("127.0.0.1", "10.0.0.1"), 1)))
    assert pair.serial != first
