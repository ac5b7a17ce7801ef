"""When a client's certificate is due for renewal, and what the warning advises."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from recipes.client.transport.client_certificate import read_certificate
from recipes.client.transport.tls import ReloadingContext


def write_certificate(path: Path, *, days_left: int, lifetime_days: int = 100, subject: str = "CN=web") -> str:
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string(subject)
    expires_at = datetime.now(UTC) + timedelta(days=days_left)
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, expires_at - timedelta(lifetime_days), expires_at
    )
    path.write_bytes(builder.sign(key, None).public_bytes(Encoding.PEM))
    return str(path)


@pytest.mark.parametrize(
    ("lifetime_days", "days_left", "verb"),
    [(100, 9, None), (100, 7, "expires"), (1000, 31, None), (1000, 29, "expires"), (100, -1, "has expired")],
)
def test_connections_warn_once_near_the_end_of_the_lifetime(tmp_path, lifetime_days, days_left, verb, caplog) -> None:
    path = write_certificate(tmp_path / "client.pem", days_left=days_left, lifetime_days=lifetime_days)
    context = ReloadingContext(lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), [path], cert=path)
    for _ in range(2):
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="localhost")
    warnings = [message.partition(" on 2")[0] for message in caplog.messages]
    assert warnings == ([f"client certificate {path}: it {verb}"] if verb else [])


def test_replaced_certificate_is_known_before_the_next_connection(tmp_path: Path) -> None:
    path = write_certificate(tmp_path / "client.pem", days_left=1)
    context = ReloadingContext(lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), [path], cert=path)
    assert context.certificate().is_due
    write_certificate(tmp_path / "client.pem", days_left=99, subject="CN=a name that changes the size")
    assert not context.certificate().is_due


@pytest.mark.parametrize(
    ("subject", "arguments"),
    [("CN=web,OU=team", "web"), ("OU=a team", "'a team' --no-user"), ("O=x", "NAME --no-user")],
)
def test_advised_command_issues_the_same_identity(tmp_path: Path, subject: str, arguments: str) -> None:
    path = write_certificate(tmp_path / "client.pem", days_left=1, subject=subject)
    assert read_certificate(path).command == f"kvserver cert client {arguments}"


def test_certificate_that_cannot_be_parsed_is_not_monitored(tmp_path: Path, caplog) -> None:
    (tmp_path / "client.pem").write_text("garbage")
    assert read_certificate(str(tmp_path / "client.pem")) is None
    assert "its expiry is not monitored" in caplog.text


@pytest.mark.parametrize(
    ("subject", "user"), [("CN=web,OU=team", "web"), ("OU=team", ""), ("CN=last,CN=first", "last")]
)
def test_user_is_the_common_name_that_the_servers_take(tmp_path: Path, subject: str, user: str) -> None:
    path = write_certificate(tmp_path / "client.pem", days_left=1, subject=subject)
    context = ReloadingContext(lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), [path], cert=path, is_monitored=False)
    assert context.user() == user
    assert context.certificate() is None
    Path(path).unlink()
    assert context.user() == ""
