"""The embedded store under the simulation of macOS in ``tests.platforms.macos``."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from tests.embedded.clients import client, run
from tests.platforms import macos
from tests.support.embedded import end_servers, server_pid

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the simulation runs on Linux"),
    pytest.mark.usefixtures("on_macos"),
]


def test_server_on_macos_raises_its_descriptor_limit_and_recovers_its_log(data_dir: Path) -> None:
    with client(data_dir) as kv:
        kv.put("key", "value")
        (soft,) = re.findall(r"Max open files +(\d+)", Path(f"/proc/{server_pid(data_dir)}/limits").read_text())
    assert 256 < int(soft) <= macos.OPEN_MAX
    end_servers(data_dir)
    with client(data_dir) as kv:
        assert kv.get("key").text == "value"


def test_sleep_on_macos_loses_locks_expires_keys_and_advances_cluster_time(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(macos.SLEPT_VARIABLE, os.fspath(tmp_path / "slept"))
    with client(data_dir) as kv:
        kv.get("key")
        run(sys.executable, "-P", macos.__file__, "-m", "tests.embedded.programs", "sleep", str(data_dir))
