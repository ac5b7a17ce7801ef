"""Clients for the servers that the environment names: the variables of etcdctl and kvctl."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import nullcontext
from pathlib import Path

import pytest

import recipes.sync
from recipes import Client
from recipes.client.transport.environment import config_of
from recipes.client.transport.settings import ChannelConfig
from tests.recipes.client.secure import Certificates, SecureEtcd


async def _roundtrip(kv: Client) -> None:
    async with kv:
        await kv.put("k", "v")
        item = await kv.get("k")
        assert item is not None
        assert item.text == "v"


@pytest.mark.asyncio
async def test_client_from_env_connects_to_the_endpoints_in_the_environment(endpoint: str, namespace: str) -> None:
    kv = Client.from_env({"ETCDCTL_ENDPOINTS": f"http://{endpoint}"}, namespace=namespace)
    assert [str(server) for server in kv.endpoints] == [endpoint]
    await _roundtrip(kv)


def test_blocking_client_from_env_connects_to_the_endpoints_in_the_environment(
    endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_ENDPOINTS", endpoint)
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "127.0.0.1:1")
    with recipes.sync.Client.from_env(namespace=namespace) as kv:
        kv.put("k", "v")
        item = kv.get("k")
        assert item is not None
        assert item.text == "v"


def test_environment_variables_set_client_endpoints_credentials_and_timeouts() -> None:
    config = config_of({}, None)
    assert ([str(server) for server in config.endpoints], config.timeout_seconds, config.dial_timeout_seconds) == (
        ["127.0.0.1:2379"],
        5.0,
        2.0,
    )
    assert (config.tls, config.user) == (None, None)
    variables = {
        "ETCDCTL_ENDPOINTS": "a:1,b:2",
        "ETCDCTL_USER": "ada:secret",
        "KVCTL_COMMAND_TIMEOUT": "1m1.5s",
        "ETCDCTL_COMMAND_TIMEOUT": "3s",
        "ETCDCTL_DIAL_TIMEOUT": "500ms",
        "KVCTL_DIAL_TIMEOUT": "",
    }
    config = config_of(variables, None)
    assert [str(server) for server in config.endpoints] == ["a:1", "b:2"]
    assert (config.user, config.password) == ("ada", "secret")
    assert (config.timeout_seconds, config.dial_timeout_seconds) == (61.5, 0.5)
    assert config_of(variables, 7.0).timeout_seconds == 7.0


@pytest.mark.slow
@pytest.mark.asyncio
async def test_client_from_env_connects_with_the_certificates_in_the_environment(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    with SecureEtcd(certificates) as etcd:
        variables = {
            "ETCDCTL_ENDPOINTS": etcd.endpoint,
            "ETCDCTL_CACERT": str(certificates.ca),
            "ETCDCTL_CERT": str(certificates.client_cert),
            "ETCDCTL_KEY": str(certificates.client_key),
            # Verification is skipped because the server's certificate is for another host name.
            "ETCDCTL_INSECURE_SKIP_TLS_VERIFY": "true",
        }
        await _roundtrip(Client.from_env(variables))


def test_environment_variables_enable_tls_and_set_certificate_verification() -> None:
    plain = config_of({"ETCDCTL_INSECURE_TRANSPORT": "true"}, None)
    assert plain.tls is None
    trusting = config_of({"ETCDCTL_INSECURE_SKIP_TLS_VERIFY": "true"}, None)
    assert trusting.tls is not None
    assert trusting.tls.verify_mode == ssl.CERT_NONE
    checking = config_of({"ETCDCTL_INSECURE_TRANSPORT": "false"}, None)
    assert checking.tls is not None
    assert checking.tls.verify_mode == ssl.CERT_REQUIRED


@pytest.mark.parametrize(
    ("variables", "text"),
    [
        ({"KVCTL_DIAL_TIMEOUT": "5"}, "KVCTL_DIAL_TIMEOUT='5': expected a positive duration with a unit"),
        ({"ETCDCTL_COMMAND_TIMEOUT": "0s"}, "ETCDCTL_COMMAND_TIMEOUT='0s': expected a positive duration"),
        ({"ETCDCTL_INSECURE_TRANSPORT": "perhaps"}, "ETCDCTL_INSECURE_TRANSPORT='perhaps'"),
        ({"ETCDCTL_USER": "ada"}, "no password for user 'ada': set KVCTL_PASSWORD"),
        ({"ETCDCTL_CACERT": "/none.pem"}, "there is no such file"),
        ({"ETCDCTL_DISCOVERY_SRV": "example.com"}, "list the servers in KVCTL_ENDPOINTS"),
    ],
)
def test_client_from_env_names_an_invalid_variable_in_its_error(variables: dict[str, str], text: str) -> None:
    with pytest.raises(ValueError, match=text):
        Client.from_env(variables)


@pytest.mark.parametrize(
    ("variable", "create"),
    [
        ("KVCTL_ENDPOINTS", lambda client: client()),
        ("ETCDCTL_ENDPOINTS", lambda client: client(namespace="shop/")),
        ("KVCTL_NAMESPACE", lambda client: client()),
        ("KVCTL_NAMESPACE", lambda client: client.from_env()),
    ],
)
def test_client_that_would_ignore_a_variable_is_created_but_refuses_to_connect(node, monkeypatch, variable, create):
    monkeypatch.setenv(variable, "staging/" if variable == "KVCTL_NAMESPACE" else node.endpoint)
    # Redirect the client to the test's node. If the check were broken, it would otherwise connect to the default port.
    parse = ChannelConfig.parse
    monkeypatch.setattr(ChannelConfig, "parse", lambda _, **options: parse(node.endpoint, **options))
    with pytest.raises(ValueError, match=f"{variable} is"):
        asyncio.run(create(Client).get("k"))
    with pytest.raises(ValueError, match=f"{variable} is"):
        create(recipes.sync.Client).get("k")


def test_client_that_names_its_store_or_its_namespace_connects(node, monkeypatch):
    monkeypatch.setenv("KVCTL_ENDPOINTS", node.endpoint)
    monkeypatch.setenv("KVCTL_NAMESPACE", "staging/")
    blocking = recipes.sync.Client
    for client in blocking(node.endpoint), blocking.from_env(namespace=""), blocking.from_env(namespace="staging/"):
        with client:
            assert client.get("missing") is None


@pytest.mark.parametrize(("text", "seconds"), [("1m30s", 90), ("500ms", 0.5), ("0s", None), ("5s!", None)])
def test_duration_in_the_environment_must_be_positive_and_is_the_sum_of_its_parts(text: str, seconds) -> None:
    with nullcontext() if seconds else pytest.raises(ValueError, match="positive duration"):
        assert Client.from_env({"ETCDCTL_COMMAND_TIMEOUT": text})._core.config.timeout_seconds == seconds
