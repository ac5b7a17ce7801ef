"""What keeps a client from a server is called by its name, in kvctl, in programs and in the node's log."""

from __future__ import annotations

import getpass
import io
import ssl
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kvserver.errors import Code
from recipes import Client, Tls
from recipes.ctl.core import settings, transport
from tests.kvserver.security.secured import kvctl, node
from tests.recipes.timeouts import why_unavailable
from tests.support.certificates import Pair, bare_certificate
from tests.support.processes import refusing_port
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.slow

SAME_NAME = "has the same subject as its CA"


@pytest.fixture
def ca(tmp_path: Path) -> Pair:
    return bare_certificate(tmp_path / "ca.crt", "ca")


@pytest.fixture
def shown(tmp_path: Path, ca: Pair) -> Pair:
    return bare_certificate(tmp_path / "node.crt", "node", ca)


@pytest.fixture
def encrypted(tmp_path: Path, shown: Pair) -> Pair:
    return shown.encrypted(tmp_path / "encrypted.key", b"secret")


@pytest.fixture(autouse=True)
def kvctl_tries_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def give_up(self: transport.Client, deadline: float | None = None) -> None:
        raise transport.CallError(Code.DEADLINE_EXCEEDED, transport.DEADLINE_TEXT)

    monkeypatch.setattr(transport.Client, "backoff", give_up)


async def refusals(url: str, tls: Tls) -> tuple[str, str]:
    """Return what kvctl and a program are told."""
    files = {"cacert": tls.ca, "cert": tls.cert, "key": tls.key}
    code, _, said = await kvctl(url, "put", "k", "v", *(f"--{flag}={path}" for flag, path in files.items() if path))
    assert code == 1
    async with Client(url, tls=tls, dial_timeout=SECONDS_MAX) as kv:
        return said, await why_unavailable(kv)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("days", "host", "is_trusted", "text"),
    [
        ((-2, -1), "127.0.0.1", True, "certificate has expired; renew it"),
        ((1, 99), "127.0.0.1", True, "check the clocks"),
        ((-1, 99), "localhost", True, "not valid for 'localhost'; connect with a name that it covers"),
        ((-1, 99), "127.0.0.1", False, "to the CA certificate that signed"),
    ],
)
async def test_server_certificate_errors_name_their_cause(
    tmp_path: Path, ca: Pair, days: tuple[int, int], host: str, is_trusted: bool, text: str
) -> None:
    async with node(tmp_path, bare_certificate(tmp_path / "node.crt", "node", ca, days=days)) as server:
        for said in await refusals(server.client_url.replace("127.0.0.1", host), Tls(ca.cert if is_trusted else None)):
            assert text in said
            assert ("--cacert" in said) != is_trusted
            assert "running there" not in said


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("name", "days", "told", "logged"),
    [
        ("ca", (-1, 99), SAME_NAME, SAME_NAME),
        ("job", (-2, -1), "our certificate has expired", "certificate has expired"),
        ("", (-1, 99), "requires a client certificate", "the peer sent none"),
    ],
)
async def test_client_certificate_errors_name_their_cause(
    tmp_path: Path,
    ca: Pair,
    shown: Pair,
    caplog: pytest.LogCaptureFixture,
    name: str,
    days: tuple[int, int],
    told: str,
    logged: str,
) -> None:
    tls = Tls(ca.cert)
    if name:
        pair = bare_certificate(tmp_path / "client.crt", name, ca, days=days)
        tls = Tls(ca.cert, pair.cert, pair.key)
    async with node(tmp_path, shown, trusted_ca_file=str(ca.cert)) as server:
        for said in await refusals(server.client_url, tls):
            assert told in said
    assert any(logged in str(vars(record)) for record in caplog.records if record.name.startswith("kvserver.web"))


@pytest.mark.asyncio
async def test_system_ca_is_trusted_on_every_python_version(
    tmp_path: Path, ca: Pair, shown: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    default = ssl.create_default_context

    def as_since_3_13(*arguments: Any, **named: Any) -> ssl.SSLContext:
        context = default(*arguments, **named)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_since_3_13)
    monkeypatch.setenv("SSL_CERT_FILE", str(ca.cert))
    async with node(tmp_path, shown) as server, Client(server.client_url) as kv:
        await kv.put("k", "v")
        assert await kvctl(server.client_url, "get", "k") == (0, "k\nv\n", "")


@pytest.mark.asyncio
async def test_kvctl_accepts_spaces_between_tls_endpoints(tmp_path: Path, ca: Pair, shown: Pair) -> None:
    async with node(tmp_path, shown) as server:
        url = server.client_url
        code, out, _ = await kvctl(f"{url} , {url} {url}", "endpoint", "status", f"--cacert={ca.cert}")
    assert (code, [line.partition(",")[0] for line in out.splitlines()]) == (0, [url] * 3)


@pytest.mark.parametrize(
    ("command", "cert", "key"), [(["get", "k"], "--cert", "--key"), (["console"], "--cert-file", "--key-file")]
)
def test_kvctl_reports_an_encrypted_key_instead_of_prompting_without_a_terminal(
    encrypted: Pair, command: list[str], cert: str, key: str
) -> None:
    flags = [f"--endpoints=127.0.0.1:{refusing_port()}", f"{cert}={encrypted.cert}", f"{key}={encrypted.key}"]
    done = subprocess.run(
        [sys.executable, "-m", "recipes.ctl", *command, *flags],
        input="",
        capture_output=True,
        text=True,
        start_new_session=True,
        check=False,
    )
    assert done.stderr.startswith(f"Error: {key}={encrypted.key}: the key is encrypted")


@pytest.mark.asyncio
async def test_kvctl_prompts_for_the_key_passphrase_on_a_terminal(
    tmp_path: Path, ca: Pair, shown: Pair, encrypted: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    typed = iter(("wrong", "secret"))
    monkeypatch.setattr(settings, "_has_terminal", lambda: True)
    monkeypatch.setattr(getpass, "getpass", lambda prompt: next(typed))
    put = ("put", "k", "v", f"--cacert={ca.cert}", f"--cert={encrypted.cert}")
    async with node(tmp_path, shown, trusted_ca_file=str(ca.cert)) as server:
        assert "passphrase is incorrect" in (await kvctl(server.client_url, *put, f"--key={encrypted.key}"))[2]
        assert await kvctl(server.client_url, *put, f"--key={encrypted.key}") == (0, "OK\n", "")
        assert "key does not match" in (await kvctl(server.client_url, *put, f"--key={ca.key}"))[2]


@pytest.mark.asyncio
async def test_kvctl_reads_the_key_passphrase_from_piped_stdin(tmp_path, ca, shown, encrypted, monkeypatch) -> None:
    monkeypatch.setattr(settings, "_has_terminal", lambda: False)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"secret\n")))
    flags = [f"--cacert={ca.cert}", f"--cert={encrypted.cert}", f"--key={encrypted.key}"]
    async with node(tmp_path, shown) as server:
        assert await kvctl(server.client_url, "put", "k", "v", *flags) == (0, "OK\n", "")
