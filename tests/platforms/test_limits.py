"""What a platform cannot do is said in words."""

from __future__ import annotations

import asyncio
import io
import socket
from contextlib import ExitStack
from pathlib import Path

import google_crc32c
import pytest
from google.protobuf.internal import api_implementation

from kvserver import limits
from kvserver.config import Config
from kvserver.errors import StartupError
from kvserver.server import Server
from kvserver.storage import OsFileSystem
from kvserver.system.runtime import platform_notices
from recipes.ctl.cli import main
from recipes.sync import Client
from recipes.testing import EmbeddedNode
from tests.support.platforms import WINDOWS

only_on_windows = pytest.mark.skipif(not WINDOWS, reason="runs with python -m tests.platforms windows")


@pytest.mark.parametrize("implementation", ["c", "python"])
def test_startup_warns_about_slow_checksums_only_when_crc32c_is_pure_python(
    monkeypatch: pytest.MonkeyPatch, implementation: str
) -> None:
    monkeypatch.setattr(google_crc32c, "implementation", implementation)
    assert any("checksums" in notice for notice in platform_notices()) == (implementation == "python")


@pytest.mark.parametrize("implementation", ["upb", "python"])
def test_startup_warns_only_about_pure_python_protobuf(monkeypatch: pytest.MonkeyPatch, implementation: str) -> None:
    monkeypatch.setattr(api_implementation, "Type", lambda: implementation)
    assert any("protobuf" in notice for notice in platform_notices()) == (implementation == "python")


@only_on_windows
class TestWindows:
    @pytest.mark.parametrize("flag", ["--listen-client-urls=unix://kv:0", "--socket-reuse-port"])
    def test_unix_socket_and_reuse_port_flags_are_rejected_on_windows(self, flag: str) -> None:
        with pytest.raises(StartupError, match="Windows"):
            Config.load([flag], {})

    def test_kvctl_reports_that_unix_sockets_are_not_available_on_windows(self) -> None:
        said = io.BytesIO()
        assert main(["--endpoints=unix://kv:0", "--command-timeout=1s", "get", "k"], io.BytesIO(), said, said, {})
        assert b"not available on windows" in said.getvalue().lower()

    def test_server_start_on_the_default_windows_event_loop_fails_and_asks_for_a_selector_loop(
        self, tmp_path: Path
    ) -> None:
        server = Server(Config(data_dir=str(tmp_path), listen_client_urls=("http://127.0.0.1:0",)))
        with pytest.raises(StartupError, match="SelectorEventLoop"):
            asyncio.run(server.start())

    def test_mkdir_on_a_missing_windows_drive_raises_os_error(self) -> None:
        drive = next(letter for letter in "QRSTUVW" if not Path(f"{letter}:/").exists())
        with pytest.raises(OSError):
            OsFileSystem().mkdir(f"{drive}:\\data")

    @pytest.mark.processes
    def test_server_on_windows_keeps_serving_when_connections_exceed_the_select_limit(self) -> None:
        with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv, ExitStack() as crowd:
            host, port = node.endpoint.split(":")
            for _ in range(limits.WINDOWS_SOCKETS_MAX // 20 + 1):
                # The round trip gives the server time to accept the pending connections.
                kv.put("k", "v")
                for _ in range(20):
                    crowd.enter_context(socket.create_connection((host, int(port))))
            assert kv.get("k").text == "v"
