"""What the library and kvctl say about credentials that are revoked, outdated or in the wrong place."""

from __future__ import annotations

import asyncio
import io
import logging
import re
import ssl
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvserver.commands import cert
from recipes import Client, ClientError, Service, sync
from recipes.ctl.cli import main
from recipes.ctl.core.transport import SocketConnection
from recipes.ctl.recovery.undelete import _connection_flags
from recipes.testing import EmbeddedNode
from tests.kvserver.web.support import serving
from tests.support.certificates import Pair, TestAuthority
from tests.support.processes import NodeProcess, refusing_port
from tests.support.waiting import SECONDS_MAX, eventually

Environ = dict[str, str]


def with_async_client(environ: Environ) -> str:
    async def read() -> None:
        async with Client.from_env(environ) as kv:
            await kv.get("k")

    try:
        asyncio.run(read())
    except (ClientError, ValueError) as error:
        return str(error)
    return ""


def with_blocking_client(environ: Environ) -> str:
    try:
        with sync.Client.from_env(environ) as kv:
            kv.get("k")
    except (ClientError, ValueError) as error:
        return str(error)
    return ""


def with_kvctl(environ: Environ) -> str:
    errors = io.BytesIO()
    code = main(["get", "k"], io.BytesIO(), io.BytesIO(), errors, environ)
    return errors.getvalue().decode() if code else ""


each_client = pytest.mark.parametrize("error_of_read", [with_async_client, with_blocking_client, with_kvctl])


@pytest.fixture
def authority(tmp_path: Path) -> TestAuthority:
    return TestAuthority(tmp_path)


def tls_variables(authority: TestAuthority, client: Pair) -> Environ:
    return {"KVCTL_CACERT": str(authority.file), "KVCTL_CERT": str(client.cert), "KVCTL_KEY": str(client.key)}


@pytest.mark.slow
@pytest.mark.asyncio
@each_client
async def test_revoked_client_is_sent_to_the_servers_log(
    error_of_read: Callable[[Environ], str], authority: TestAuthority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    server, revoked = authority.server(), authority.client("revoked")
    authority.revoke(tmp_path / "crl", revoked)
    async with serving(
        "https://127.0.0.1:0",
        cert_file=str(server.cert),
        key_file=str(server.key),
        trusted_ca_file=str(authority.file),
        client_crl_file=str(tmp_path / "crl"),
    ) as served:

        async def read_as(client: Pair, seconds: float) -> str:
            environ = {"KVCTL_ENDPOINTS": f"https://127.0.0.1:{served.port}", "KVCTL_COMMAND_TIMEOUT": f"{seconds}s"}
            return await asyncio.to_thread(error_of_read, environ | tls_variables(authority, client))

        message = await read_as(revoked, 1.5)
        assert "connection closed after the TLS handshake" in message
        assert "log" in message
        assert "http://" not in message
        assert "running there" not in message
        assert any("was revoked" in str(vars(record)) for record in caplog.records)
        assert await read_as(authority.client("new"), SECONDS_MAX) == ""


@each_client
def test_error_for_the_default_endpoint_names_the_variable_that_replaces_it(
    error_of_read: Callable[[Environ], str], node: EmbeddedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A developer's own server may listen on the real default endpoint.
    default = f"127.0.0.1:{refusing_port()}"
    monkeypatch.setattr("recipes.client.transport.connection_pool.DEFAULT_ENDPOINT", default)
    monkeypatch.setattr("recipes.ctl.core.transport.DEFAULT_ENDPOINT", default)
    message = error_of_read({"KVCTL_ENDPOINTS": default, "KVCTL_COMMAND_TIMEOUT": "1s"})
    (variable,) = set(re.findall(r"set (\w+) to your server's HOST:PORT, or to embedded:PATH", message))
    assert error_of_read({variable: node.endpoint, "KVCTL_COMMAND_TIMEOUT": f"{SECONDS_MAX}s"}) == ""


@pytest.mark.slow
@pytest.mark.processes
def test_first_error_without_tls_settings_names_everything_that_the_client_needs(tmp_path: Path) -> None:
    certs = tmp_path / "certs"
    for arguments in (["init", certs], ["member", certs, "m1", "127.0.0.1"], ["client", certs, "shop"]):
        assert cert.main([str(word) for word in arguments]) == 0
    ca, certificate, key = (certs / "clients/shop" / name for name in ("members-ca.crt", "client.crt", "client.key"))
    server = NodeProcess(args=[f"--cert-dir={certs / 'members/m1'}"])
    server.context = ssl.create_default_context(cafile=ca)
    server.context.load_cert_chain(certificate, key)
    with server:
        for error_of_read in (with_async_client, with_blocking_client, with_kvctl):
            message = error_of_read({"KVCTL_ENDPOINTS": server.endpoint, "KVCTL_COMMAND_TIMEOUT": "2s"})
            assert "use https://" in message
            assert "'kvserver cert client' issues them" in message
            variables = dict.fromkeys(re.findall(r"[A-Z]+CTL_[A-Z]+", message))
            environ = dict(zip(variables, map(str, (ca, certificate, key)), strict=True))
            environ |= {"KVCTL_ENDPOINTS": f"https://{server.endpoint}", "KVCTL_COMMAND_TIMEOUT": f"{SECONDS_MAX}s"}
            assert error_of_read(environ) == ""


def test_kvctl_explains_a_reset_after_the_handshake_like_a_close() -> None:
    connection = Mock(target=Mock(secure=True), socket=Mock(recv=Mock(side_effect=ConnectionResetError)))
    with pytest.raises(OSError, match="connection closed after the TLS handshake"):
        SocketConnection._await_acceptance(connection)


@each_client
@pytest.mark.parametrize("variable", ["KVCTL_KEY", "KVCTL_CERT", "KVCTL_CACERT"])
@pytest.mark.parametrize("encode", [bytes, b64encode], ids=["PEM", "base64"])
def test_key_in_place_of_a_path_is_not_shown(
    error_of_read: Callable[[Environ], str], authority: TestAuthority, variable: str, encode: Callable[[bytes], bytes]
) -> None:
    client = authority.client()
    key = encode(client.key.read_bytes()).decode()
    message = error_of_read(
        tls_variables(authority, client) | {variable: key, "KVCTL_ENDPOINTS": f"127.0.0.1:{refusing_port()}"}
    )
    assert "holds PEM data instead of a path: save the data to a file" in message
    assert key[40:60] not in message


def test_kvctl_does_not_show_a_key_without_a_certificate(authority: TestAuthority) -> None:
    key = authority.client().key.read_text()
    message = with_kvctl({"KVCTL_KEY": key, "KVCTL_ENDPOINTS": f"127.0.0.1:{refusing_port()}"})
    assert "--key or its environment variable holds PEM data" in message
    assert key[40:60] not in message


def test_kvctl_reads_through_an_endpoint_whose_path_is_hidden(node: EmbeddedNode) -> None:
    assert with_kvctl({"KVCTL_ENDPOINTS": f"http://{node.endpoint}/a@b", "KVCTL_COMMAND_TIMEOUT": "60s"}) == ""


def test_command_that_undelete_advises_has_no_password() -> None:
    flags = Mock(given={"endpoints"}, texts=lambda _: ["b:2", "http://ada:xyz@a:1"], text=lambda _: "")
    assert _connection_flags(Mock(flags=flags)) == ["--endpoints=b:2,http://ada:<secret>@a:1"]


@pytest.mark.slow
@pytest.mark.asyncio
async def test_changed_password_is_not_blamed_on_a_missing_permission(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def new_service(endpoint: str, password: str) -> Service:
        monkeypatch.setenv("KVCTL_USER", f"shop:{password}")
        svc = Service("shop", endpoints=endpoint)
        svc.task(name="first")(lambda: None)
        return svc

    caplog.set_level(logging.INFO, "recipes.service")
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", f"{SECONDS_MAX}s")
    with NodeProcess(args=["--bcrypt-cost=4"]) as server:
        async with Client(server.endpoint, user="root", password="old", timeout=SECONDS_MAX) as root:
            await root.auth.add_role("root")
            for user in ("root", "shop"):
                await root.auth.add_user(user, "old")
                await root.auth.grant_role(user, "root")
            await root.auth.enable()

            async with new_service(server.endpoint, "old") as svc:
                await eventually(svc.workers)
                await root.auth.change_password("shop", "new")
                # Declaring another task makes the service write its worker record again.
                svc.task(name="second")(lambda: None)
                await eventually(lambda: "not listed as a worker" in caplog.text)
            (warning,) = (message for message in caplog.messages if "not listed as a worker" in message)
            assert "authentication failed" in warning
            assert "restart it with the current password" in warning
            assert "grant-" not in caplog.text

            caplog.clear()
            async with new_service(server.endpoint, "new") as svc:
                await eventually(svc.workers)
            assert "not listed as a worker" not in caplog.text
