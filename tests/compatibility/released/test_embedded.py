"""Embedded stores, clients and servers of earlier releases work with today's, in both directions."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvserver.system.embedded_files import IDLE_VARIABLE
from kvserver.version import KVSERVER_VERSION
from tests.compatibility.released.checkout import LATEST, LATEST_VERSION, V0_5, checkout
from tests.embedded.clients import client, kvctl, wait_for_exit
from tests.support.embedded import end_servers

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def old_kvctl(release: str, data_dir: Path, *arguments: str) -> str:
    command = [sys.executable, "-P", "-m", "recipes.ctl", f"--endpoints=embedded:{data_dir}", "--command-timeout=120s"]
    environ = {**os.environ, "PYTHONPATH": str(checkout(release))}
    return subprocess.run([*command, *arguments], env=environ, stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.mark.parametrize(("release", "version"), [(V0_5, "0.5.0"), (LATEST, LATEST_VERSION)])
def test_embedded_store_passes_between_an_earlier_release_and_today(
    release: str, version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data_dir = tmp_path.resolve() / "data"
    monkeypatch.setenv(IDLE_VARIABLE, "300")
    try:
        old_kvctl(release, data_dir, "put", "a", "old client, old server")
        with client(data_dir) as kv:
            kv.put("b", "new client, old server", lease=kv.grant_lease(3600))
        assert f"version: {version}\n" in kvctl(data_dir, "embedded", "status")[1]
        assert kvctl(data_dir, "embedded", "stop")[0] == 0

        monkeypatch.setenv(IDLE_VARIABLE, "0.1")
        with client(data_dir) as kv:
            kv.put("c", "new client, new server")
            old_kvctl(release, data_dir, "put", "d", "old client, new server")
            assert f"version: {KVSERVER_VERSION}\n" in kvctl(data_dir, "embedded", "status")[1]
        wait_for_exit(data_dir)

        assert old_kvctl(release, data_dir, "get", "", "--prefix", "--keys-only").split() == ["a", "b", "c", "d"]
    finally:
        end_servers(data_dir)
