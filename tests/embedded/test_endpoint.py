"""Parsing of ``embedded:PATH``, and the parts that need no server."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvserver.web.listener import Listener
from recipes import Client, Service
from recipes._runtime.environment import member_endpoints, split_endpoints
from tests.support.platforms import not_on_windows
from tests.support.waiting import eventually


def endpoint_of(client: Client) -> str:
    (endpoint,) = client.endpoints
    return str(endpoint)


@pytest.mark.parametrize("name", ["data", "my data", "a,b", "é #1?"])
def test_relative_embedded_path_is_resolved_when_the_client_is_created(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVCTL_ENDPOINTS", f"embedded:{name}")
    clients = [Client(f"embedded:{name}"), Client([f"embedded:./{name}"]), Client.from_env()]
    services = [Service("from-argument", endpoints=f"embedded:{name}"), Service("from-environment")]
    monkeypatch.chdir(tmp_path.parent)
    # A changed variable makes each service parse its settings again.
    monkeypatch.setenv("KVCTL_DIAL_TIMEOUT", "9s")

    found = {endpoint_of(client) for client in (*clients, *(service.client for service in services))}

    assert found == {f"embedded:{tmp_path.resolve() / name}"}
    assert not list(tmp_path.iterdir())


@not_on_windows("needs a privilege for symbolic links")
def test_embedded_endpoint_resolves_symlinks_and_the_home_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "release-1").mkdir()
    (tmp_path / "current").symlink_to("release-1")
    assert split_endpoints("embedded:~/current/data") == [f"embedded:{tmp_path.resolve()}/release-1/data"]


@pytest.mark.parametrize(
    ("endpoints", "error"),
    [
        ("embedded:", "write .embedded:PATH"),
        ("embedded://data", "write .embedded:PATH"),
        ("10.0.0.1:2379,embedded:data", "must be the only one"),
        ("10.0.0.1:2379 embedded:data", "must be the only one"),
        (["embedded:data", "10.0.0.1:2379"], "must be the only one"),
        ("embedded:a,embedded:b", "must be the only one"),
    ],
)
def test_client_rejects_invalid_embedded_endpoints(endpoints: str | list[str], error: str) -> None:
    with pytest.raises(ValueError, match=error):
        Client(endpoints)


def test_endpoint_discovery_never_switches_a_client_to_or_from_an_embedded_server() -> None:
    assert member_endpoints(["embedded:/data", "http://b:1"], ["a:1"]) == ["http://b:1"]
    assert member_endpoints(["http://127.0.0.1:1"], ["embedded:/data"]) == ["embedded:/data"]


@pytest.mark.asyncio
@not_on_windows("runs these tests on a loop without add_reader")
async def test_embedded_server_accepts_only_connections_that_first_send_its_secret() -> None:
    credential = os.urandom(32)
    request = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"
    admitted: list[socket.socket] = []
    listener = Listener(
        "listen", ["http://127.0.0.1:0"], grpc=None, http=lambda sock, _: admitted.append(sock), preamble=credential
    )
    listener.bind()
    listener.start()
    port = int(listener.urls[0].rpartition(":")[2])

    for first in (b"", bytes(32), credential):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(first + request)
        if first != credential:
            assert await reader.read() == b""
        writer.close()
    await eventually(lambda: admitted)
    listener.close()

    with admitted.pop() as sock:
        assert sock.recv(1024) == request
    assert not admitted
    assert listener.refused_total == 2


CHANGES_DIRECTORY = """
import multiprocessing, os, subprocess, sys
from recipes import Client, Service

clients = [Service("shop").client, Client("embedded:other")]

def report():
    print(*(client.endpoints[0] for client in clients), sep="\\n")

if __name__ == "__main__":
    if len(sys.argv) == 1:
        sys.exit(report())
    os.chdir("work")
    if sys.argv[1] == "subprocess":
        subprocess.run([sys.executable, __file__])
    else:
        child = multiprocessing.get_context(sys.argv[1]).Process(target=report)
        child.start()
        child.join()
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("method", [*multiprocessing.get_all_start_methods(), "subprocess"])
def test_only_multiprocessing_children_keep_the_parents_store_after_chdir(method: str, tmp_path: Path) -> None:
    (tmp_path / "work").mkdir()
    (tmp_path / "shop.py").write_text(CHANGES_DIRECTORY)
    environment = {**os.environ, "KVCTL_ENDPOINTS": "embedded:./data"}
    output = subprocess.check_output([sys.executable, "shop.py", method], cwd=tmp_path, env=environment, text=True)
    folder = tmp_path.resolve() / ("work" if method == "subprocess" else "")
    assert output.splitlines() == [f"embedded:{folder / name}" for name in ("data", "other")]
