"""The flags and settings of TLS become what each side shows and demands."""

from __future__ import annotations

from pathlib import Path

from kvserver.config import Config
from kvserver.security.settings import Generated, TlsSettings

FILE = """
listen-client-urls: https://127.0.0.1:1
advertise-client-urls: https://127.0.0.1:1
client-transport-security:
  cert-file: c.crt
  key-file: c.key
  client-cert-auth: true
  trusted-ca-file: c-ca.crt
  allowed-cn: [ops, deploy]
  skip-client-san-verification: true
client-crl-file: c.crl
peer-transport-security:
  cert-file: p.crt
  key-file: p.key
  client-cert-file: q.crt
  client-key-file: q.key
  trusted-ca-file: p-ca.crt
  allowed-hostname: [m1.example.com]
  skip-client-san-verification: true
peer-crl-file: p.crl
tls-min-version: TLS1.3
"""


def test_config_file_sets_client_and_peer_tls_settings(tmp_path: Path) -> None:
    path = tmp_path / "etcd.yaml"
    path.write_text(FILE)
    config = Config.load([f"--config-file={path}"], {})
    assert config.client_tls == TlsSettings(
        cert_file="c.crt",
        key_file="c.key",
        trusted_ca_file="c-ca.crt",
        client_cert_auth=True,
        crl_file="c.crl",
        allowed_common_names=("deploy", "ops"),
        version_min="TLS1.3",
    )
    assert config.peer_tls == TlsSettings(
        flags="peer-",
        cert_file="p.crt",
        key_file="p.key",
        client_cert_file="q.crt",
        client_key_file="q.key",
        trusted_ca_file="p-ca.crt",
        crl_file="p.crl",
        allowed_host_names=("m1.example.com",),
        version_min="TLS1.3",
    )


def test_auto_tls_keeps_its_certificates_in_the_data_dir() -> None:
    urls = ["--listen-client-urls=https://127.0.0.1:1,https://10.0.0.1:1", "--advertise-client-urls=https://10.0.0.1:1"]
    config = Config.load(["--data-dir=/data", "--auto-tls", *urls], {})
    assert config.client_tls.cert_file == "/data/fixtures/client/cert.pem"
    assert config.client_tls.generated == Generated(("10.0.0.1", "127.0.0.1"), 1)


def test_insecure_tls_flags_cause_warnings() -> None:
    tls = ["--cert-file=a", "--key-file=b"]
    plain = Config.load([*tls, "--auto-tls", "--client-cert-auth"], {}).notices
    assert (
        "http://localhost:2379 is plaintext although --cert-file is set: connections to it need no certificate" in plain
    )
    assert "ignoring --auto-tls since certs given" in plain
    assert any("accepts certificates from any system CA" in notice for notice in plain)
