"""One table of endpoint forms and outages, for both of kvctl's clients and for a backup."""

from __future__ import annotations

import io
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from recipes.ctl.cli import main
from tests.support.certificates import TestAuthority
from tests.support.platforms import not_on_windows
from tests.support.processes import NodeProcess, free_port, refusing_port

pytestmark = [pytest.mark.processes, not_on_windows("has no Unix sockets")]

COMMANDS = {
    "own client": ["get", "key"],
    "library's client": ["queue"],
    "backup": ["snapshot", "save", "backup.db"],
}

REACHABLE = [
    "127.0.0.1:{plain}",
    "127.0.0.1",
    "localhost",
    "http://127.0.0.1/",
    "HTTP://LOCALHOST:{plain}",
    "http://127.0.0.1:{plain}/ignored/path",
    "tcp://127.0.0.1:{plain}",
    "unix://{socket}",
    "127.0.0.1:{tls} --cacert={ca}",
    "https://127.0.0.1:{tls} --cacert={ca}",
    "http://127.0.0.1 --cacert={ca}",
    "127.0.0.1:{refusing},127.0.0.1 --dial-timeout=1s",
    "127.0.0.1:port,127.0.0.1 --dial-timeout=1s",
]

INVALID = {
    "127.0.0.1:port": "with a port from 0 to 65535",
    "127.0.0.1:65536": "with a port from 0 to 65535",
    "::1": "with an IPv6 address in brackets",
    "http://": "is invalid",
    ":{plain}": "is invalid",
    "{plain}": "has a number for a host",
    "http://ada:secret@127.0.0.1:{plain}": "KVCTL_USER",
}

OUTAGES = {
    "127.0.0.1:{refusing}": "refused",
    "127.0.0.1:{refusing},localhost:{refusing}": "refused",
    "unix://{socket}.missing": "no such file",
    "https://127.0.0.1:{tls} --cacert={other_ca}": "certificate",
    "https://127.0.0.1:{plain} --cacert={ca}": "tls",
    "127.0.0.1:{tls}": "encrypted",
    "https://127.0.0.1:{silent} --cacert={ca}": "",
}
"""The endpoints, and a word that the output has about the cause."""


@pytest.fixture(scope="module")
def places() -> Iterator[dict[str, object]]:
    """The values of the tables' placeholders."""
    # tmp_path may be too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory() as directory, socket.create_server(("127.0.0.1", 0)) as silent:
        authority = TestAuthority(Path(directory))
        node = NodeProcess()
        tls_port = free_port()
        urls = f"{node.client_url},https://127.0.0.1:{tls_port},unix://{directory}/kv.sock"
        node.args += [f"--listen-client-urls={urls}", *authority.server().flags()]
        with node:
            yield {
                "plain": int(node.endpoint.rpartition(":")[2]),
                "tls": tls_port,
                "socket": f"{directory}/kv.sock",
                "refusing": refusing_port(),
                "silent": silent.getsockname()[1],
                "ca": authority.file,
                "other_ca": TestAuthority(Path(directory), "other").file,
            }


class Kvctl:
    """Runs one of the commands."""

    def __init__(self, command: list[str], places: dict[str, object]) -> None:
        self._command = command
        self._places = places

    def run(self, row: str, timeout: str) -> tuple[int, str]:
        endpoints, *flags = row.format(**self._places).split()
        words = [f"--command-timeout={timeout}", f"--dial-timeout={timeout}", *flags, *self._command]
        output = io.BytesIO()
        code = main(words, io.BytesIO(), output, output, {"KVCTL_ENDPOINTS": endpoints})
        return code, output.getvalue().decode()


@pytest.fixture(params=COMMANDS)
def kvctl(
    request: pytest.FixtureRequest, places: dict[str, object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Kvctl:
    monkeypatch.chdir(tmp_path)
    # The tests cannot rely on port 2379, so the node's port stands in for it.
    monkeypatch.setattr("recipes._runtime.endpoint_syntax.DEFAULT_PORT", places["plain"])
    return Kvctl(COMMANDS[request.param], places)


@pytest.mark.parametrize("row", REACHABLE)
def test_command_reaches_the_server(kvctl: Kvctl, row: str) -> None:
    code, output = kvctl.run(row, "60s")
    assert code == 0, output


@pytest.mark.parametrize("row", INVALID)
def test_command_rejects_an_invalid_endpoint_without_waiting(kvctl: Kvctl, row: str) -> None:
    code, output = kvctl.run(row, "1h")
    assert code != 0
    assert INVALID[row] in output


@pytest.mark.slow
@pytest.mark.parametrize("row", OUTAGES)
def test_command_fails_in_an_outage_and_names_the_cause(kvctl: Kvctl, row: str, tmp_path: Path) -> None:
    code, output = kvctl.run(row, "1s")
    assert code != 0
    assert OUTAGES[row] in output.lower()
    assert not list(tmp_path.iterdir())
