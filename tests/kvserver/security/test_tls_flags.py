"""The flags and settings of TLS become what each side shows and demands."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.errors import ConfigError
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
    plain = Config.load([*tls, "--auto-tls"], {}).notices
    assert (
        "http://localhost:2379 is plaintext although --cert-file is set: connections to it need no certificate" in plain
    )
    assert "ignoring --auto-tls since certs given" in plain


@pytest.mark.parametrize(
    ("side", "urls"),
    [
        ("", ["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1"]),
        ("", ["--listen-metrics-urls=https://127.0.0.1:1"]),
        ("peer-", ["--listen-peer-urls=https://127.0.0.1:1"]),
    ],
)
def test_client_cert_auth_needs_a_ca(side: str, urls: list[str]) -> None:
    flags = [*urls, f"--{side}cert-file=a", f"--{side}key-file=b", f"--{side}client-cert-auth"]
    with pytest.raises(ConfigError, match=f"--{side}client-cert-auth needs --{side}trusted-ca-file"):
        Config.load(flags, {})
    Config.load([*flags, f"--{side}trusted-ca-file=ca"], {})


def test_client_cert_auth_needs_no_ca_flag_if_the_cluster_issues_the_certificates() -> None:
    Config.load(["--join=127.0.0.1", "--token-file=token", "--client-cert-auth", "--peer-client-cert-auth"], {})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("trusted-ca-file", "ca.crt"),
        ("peer-crl-file", "revoked.crl"),
        ("tls-min-version", "TLS1.3"),
        ("host-whitelist", "store"),
        ("cert-dir", "certs"),
        ("auth-token-ttl", "10"),
        ("enable-grpc-gateway", "false"),
    ],
)
def test_security_setting_beside_a_config_file_is_refused_until_the_file_has_it(
    tmp_path: Path, name: str, value: str
) -> None:
    path = tmp_path / "server.yaml"
    path.write_text("name: one\n")
    variable = "ETCD_" + name.upper().replace("-", "_")
    with pytest.raises(ConfigError, match=f"-{name} would have no effect"):
        Config.load([f"--config-file={path}", f"--{name}={value}"], {})
    with pytest.raises(ConfigError, match=f"{variable} would have no effect"):
        Config.load([f"--config-file={path}"], {variable: value})
    path.write_text(f"{name}: {value}\n")
    Config.load([f"--config-file={path}"], {variable: value})


def test_settings_that_add_no_protection_are_ignored_beside_a_config_file(tmp_path: Path) -> None:
    path = tmp_path / "server.yaml"
    path.write_text("host-whitelist: a,b\n")
    variables = {"ETCD_CLIENT_CERT_AUTH": "false", "ETCD_HOST_WHITELIST": "b, a", "ETCD_CORS": "*", "ETCD_NAME": "x"}
    config = Config.load([f"--config-file={path}"], variables)
    assert (config.name, config.cors) == ("default", ())
