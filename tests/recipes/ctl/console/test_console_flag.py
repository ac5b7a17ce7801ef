"""``kvserver --console``: a process of its own, which ends with the node however that ends."""

from __future__ import annotations

import http.client
import json
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from recipes.sync import Client
from recipes.testing import EmbeddedNode
from tests.support.certificates import TestAuthority
from tests.support.processes import NodeProcess, ServerProcess
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]


def wait_for(node: ServerProcess, words: str) -> str:
    """Return the line of the node's log that says this."""
    until(lambda: words in node.log_path.read_text().rpartition("\n")[0], node.log_tail)
    return next(line for line in node.log_path.read_text().splitlines() if words in line)


def address_of(node: ServerProcess) -> str:
    """Return where the console serves, as the node's log says."""
    return urlsplit(json.loads(wait_for(node, "serving the console"))["address"]).netloc


def get(address: str, path: str) -> tuple[int, str]:
    """Return the status and the text of a page."""
    connection = http.client.HTTPConnection(address, timeout=SECONDS_MAX)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def is_there(address: str) -> bool:
    try:
        # A static file is served even if the store is unavailable.
        get(address, "/static/console.css")
    except (OSError, http.client.HTTPException):
        return False
    return True


def test_server_started_with_the_console_option_serves_a_web_console_that_exits_with_it() -> None:
    with NodeProcess(args=["--console", "--console-listen=127.0.0.1:0"]) as node:
        address = address_of(node)
        assert get(address, "/keys")[0] == 401
        printed = urlsplit(json.loads(wait_for(node, "serving the console"))["address"])
        assert get(address, f"/keys?{printed.query}")[0] == 303
        node.kill()
        until(lambda: not is_there(address), "it outlives its node")


def test_console_of_a_tls_node_requires_sign_in_once_auth_is_enabled(tmp_path: Path) -> None:
    """Also where the certificate that the console shows is that of a user, here of root."""
    ca = TestAuthority(tmp_path)
    flags = [*ca.server("root").flags(), f"--trusted-ca-file={ca.file}", "--client-cert-auth"]
    node = NodeProcess(args=[*flags, "--console", "--console-public", "--console-listen=127.0.0.1:0"])
    node.context = ca.context(ca.client())
    with node:
        address = address_of(node)
        assert get(address, "/keys")[0] == 200
        until(lambda: "kvserver 0." in get(address, "/")[1])
        with Client(node.client_url, tls=ca.context(ca.client("ops")), timeout=SECONDS_MAX) as kv:
            kv.put("greeting", "hello")
            assert "greeting" in get(address, "/keys")[1]
            kv.auth.add_user("root", "secret")
            kv.auth.grant_role("root", "root")
            kv.auth.enable()
        status, page = get(address, "/keys")
        assert status == 401
        assert "Sign in" in page


def test_console_without_a_client_certificate_logs_which_server_option_provides_one(tmp_path: Path) -> None:
    ca, clients = TestAuthority(tmp_path), TestAuthority(tmp_path, "clients")
    flags = [*ca.server().flags(), f"--trusted-ca-file={clients.file}"]
    node = NodeProcess(args=[*flags, "--console", "--public", "--console-listen=127.0.0.1:0"])
    node.context = ca.context(clients.client())
    with node:
        wait_for(node, "the console cannot connect to this node")
        assert "--client-cert-file" in node.log_path.read_text()
        node.stop()
        shown = clients.client("console")
        node.args += [f"--client-cert-file={shown.cert}", f"--client-key-file={shown.key}"]
        node.start()
        assert get(address_of(node), "/")[0] == 200


def test_console_serves_https_with_secure_cookies(tmp_path: Path, node: EmbeddedNode) -> None:
    ca = TestAuthority(tmp_path)
    pair = ca.server()
    flags = ["--listen=127.0.0.1:0", f"--cert-file={pair.cert}", f"--key-file={pair.key}", "--open=false"]
    command = [sys.executable, "-m", "recipes.ctl", "console", f"--endpoints={node.endpoint}", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            url = urlsplit(process.stdout.readline().split()[4])
            assert url.scheme == "https"
            connection = http.client.HTTPSConnection(url.netloc, timeout=SECONDS_MAX, context=ca.context())
            connection.request("GET", f"/?{url.query}")
            answer = connection.getresponse()
            assert answer.status == 303
            assert "Secure" in str(answer.getheader("Set-Cookie"))
            connection.close()
        finally:
            process.terminate()


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--cert-file=a.crt"], "--cert-file and --key-file must be set together"),
        (["--cert-file=missing.crt", "--key-file=missing.key"], "missing.crt: no such file or directory"),
    ],
)
def test_console_exits_with_an_error_for_an_unusable_certificate(flags: list[str], words: str) -> None:
    command = [sys.executable, "-m", "recipes.ctl", "console", "--listen=127.0.0.1:0", *flags]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert ended.returncode != 0
    assert words in ended.stderr
