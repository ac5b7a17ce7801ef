"""What a platform cannot do is said in words."""

from __future__ import annotations

import asyncio
import io
import socket
from contextlib import ExitStack
from pathlib import Path

import google_crc32c
import pytest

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
def test_warns_about_pure_python_crc32c(monkeypatch: pytest.MonkeyPatch, implementation: str) -> None:
    monkeypatch.setattr(google_crc32c, "implementation", implementation)
    assert any("checksums" in notice for notice in platform_notices()) == (implementation == "python")


@only_on_windows
class TestWindows:
    @pytest.mark.parametrize("flag", ["--listen-client-urls=unix://kv:0", "--socket-reuse-port"])
    def test_flags_that_cannot_work_are_refused(self, flag: str) -> None:
        with pytest.raises(StartupError, match="Windows"):
            Config.load([flag], {})

    def test_kvctl_cannot_use_a_unix_socket(self) -> None:
        said = io.BytesIO()
        assert main(["--endpoints=unix://kv:0", "--command-timeout=1s", "get", "k"], io.BytesIO(), said, said, {})
        assert b"not available on windows" in said.getvalue().lower()

    def test_a_server_names_the_loop_that_it_needs(self, tmp_path: Path) -> None:
        server = Server(Config(data_dir=str(tmp_path), listen_client_urls=("http://127.0.0.1:0",)))
        with pytest.raises(StartupError, match="SelectorEventLoop"):
            asyncio.run(server.start())

    def test_a_missing_drive_is_an_error(self) -> None:
        drive = next(letter for letter in "QRSTUVW" if not Path(f"{letter}:/").exists())
        with pytest.raises(OSError):
            OsFileSystem().mkdir(f"{drive}:\\data")

    @pytest.mark.processes
    def test_more_connections_than_select_takes_do_not_end_the_node(self) -> None:
        with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv, ExitStack() as crowd:
            host, port = node.endpoint.split(":")
            for _ in range(limits.WINDOWS_SOCKETS_MAX // 20 + 1):
                kv.put("k", "v")  # meanwhile it accepts
                for _ in range(20):
                    crowd.enter_context(socket.create_connection((host, int(port))))
            assert kv.get("k").text == "v"
