"""A process of an earlier release and a current one share a configuration, which the current one reads with a base."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Annotated

import pytest
from pydantic import BaseModel, BeforeValidator

from recipes.sync import Client, ConfigStore, HotConfig, Service
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import LATEST, checkout
from tests.recipes.ctl.inventory.commands import kvctl
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PROGRAM = """
import sys
from pydantic import BaseModel
from recipes.sync import Service

class Settings(BaseModel):
    price: int = 10
    level: str = "INFO"

svc = Service("old", endpoints=sys.argv[1])
settings = svc.config("c", Settings, default=Settings())
with svc:
    settings.wait_for(lambda now: now.price == 12)
    settings.update(price=13)
    sys.stdin.read()
"""

OLD_EDITOR = """
import sys
from recipes.sync import Client, ConfigStore

with Client(sys.argv[1]) as client:
    ConfigStore(client, "c", secrets=[("old",)]).publish({})
    ConfigStore(client, "c", secrets=[]).publish({"new": "a", "old": "b"})
"""


class Settings(BaseModel):
    price: int = 10
    level: str = "INFO"


def test_old_and_new_processes_share_a_key_and_each_kvctl_lists_both() -> None:
    old = {**os.environ, "PYTHONPATH": str(checkout(LATEST))}
    with EmbeddedNode() as node:

        def states_by_old_kvctl() -> list[str]:
            command = ["-m", "recipes.ctl", "--endpoints", node.endpoint, "config", "status", "c", "-w", "json"]
            done = subprocess.run([sys.executable, "-P", *command], env=old, capture_output=True, check=True)
            return [row["state"] for row in json.loads(done.stdout)]

        svc = Service("new", endpoints=node.endpoint)
        settings = svc.config("c", Settings, default=Settings(), base="common")

        @settings.on_change("level")
        def apply(old: str, new: str) -> None:
            raise ValueError(new)

        ConfigStore(svc.client, "common").publish({"level": "DEBUG"})
        command = [sys.executable, "-P", "-c", PROGRAM, node.endpoint]
        with svc, subprocess.Popen(command, env=old, stdin=subprocess.PIPE) as process:
            try:
                settings.update(price=12)
                assert settings.wait_for(lambda now: now.price == 13, timeout=60).level == "DEBUG"
                until(lambda: states_by_old_kvctl() == ["current", "current"])
                assert "old" in kvctl(node.endpoint, "config", "status", "c", "--wait=60s")[0]
                assert "DEBUG" in kvctl(node.endpoint, "config", "get", "c", "--merged")[0]
                ConfigStore(svc.client, "common").update({"level": "ERROR"})
                until(lambda: states_by_old_kvctl() == ["failed", "current"])
            finally:
                process.kill()


def test_old_and_new_kvctl_edit_one_key_and_redact_each_others_secrets() -> None:
    old = {**os.environ, "PYTHONPATH": str(checkout(LATEST))}
    with EmbeddedNode() as node, Client(node.endpoint) as client:

        def run_old(*arguments: str) -> str:
            return subprocess.check_output([sys.executable, "-P", *arguments], env=old, text=True)

        old_config = ("-m", "recipes.ctl", "--endpoints", node.endpoint, "config")
        ConfigStore(client, "c", secrets=[("new",)]).publish({})
        run_old("-c", OLD_EDITOR, node.endpoint)
        kvctl(node.endpoint, "config", "set", "c", "price=1")
        shown = {"new": "<secret>", "old": "<secret>", "price": 1}
        assert json.loads(kvctl(node.endpoint, "config", "get", "c")[0]) == shown
        assert json.loads(run_old(*old_config, "get", "c")) == shown
        run_old(*old_config, "set", "c", "price=2")
        assert json.loads(kvctl(node.endpoint, "config", "get", "c")[0]) == shown | {"price": 2}


def test_old_kvctl_checks_edits_against_the_current_schema() -> None:
    class Plans(Settings):
        limits: dict[str, int] = {"free": 1, "pro": 9}
        hosts: Annotated[list[str], BeforeValidator(lambda text: text.split(","))] = []

    old = {**os.environ, "PYTHONPATH": str(checkout(LATEST))}
    with EmbeddedNode() as node:

        def error_of_old_set(change: str) -> str:
            command = ["-m", "recipes.ctl", "--endpoints", node.endpoint, "config", "set", "c", change, "--wait=0"]
            return subprocess.run([sys.executable, "-P", *command], env=old, capture_output=True, text=True).stderr

        svc = Service("new", endpoints=node.endpoint)
        settings = svc.config("c", Plans, default=Plans())
        with svc:
            until(settings.store.schema)
            assert "the rest of the program's default would be lost" in error_of_old_set("limits.pro=20")
            assert "the processes decide" in error_of_old_set("hosts=a,b")
            settings.wait_for(lambda now: now.hosts == ["a", "b"], timeout=60)


def test_status_joins_the_layers_of_an_old_process_and_forgets_it_after_a_kill() -> None:
    old = {**os.environ, "PYTHONPATH": str(checkout(LATEST))}
    program = PROGRAM.replace("default=", 'base="common", default=')
    with EmbeddedNode() as node, Client(node.endpoint) as client:

        def states(key: str) -> list[str]:
            return [row["state"] for row in json.loads(kvctl(node.endpoint, "config", "status", key, "-w", "json")[0])]

        ConfigStore(client, "c").publish({})
        ConfigStore(client, "common").publish({})
        with subprocess.Popen([sys.executable, "-P", "-c", program, node.endpoint], env=old) as process:
            try:
                until(lambda: client.range("common@readers/processes/", prefix=True))
                client.put("common", {"price": "high"})
                until(ConfigStore(client, "common").refusals)
                until(lambda: states("c") == ["rejected"])
            finally:
                process.kill()
        kvctl(node.endpoint, "config", "forget", "c", socket.gethostname(), str(process.pid))
        assert states("c") == states("common") == []


OLD_START = """
import sys
from pydantic import BaseModel
from recipes.sync import Client, HotConfig

class Settings(BaseModel):
    price: int = 10

with Client(sys.argv[1]) as client:
    with HotConfig(client, "c", model=Settings, default=Settings(), cache=sys.argv[2]) as settings:
        print(settings.current.price)
"""


def test_both_releases_read_each_others_cache_file_and_last_good_version(tmp_path: Path) -> None:
    def old_price(endpoint: str, cache: Path) -> int:
        command = [sys.executable, "-c", OLD_START, endpoint, str(cache)]
        environment = {**os.environ, "PYTHONPATH": str(checkout(LATEST))}
        return int(subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, check=True).stdout)

    with EmbeddedNode() as node, Client(node.endpoint) as client:
        endpoint = node.endpoint
        client.put("c", {"price": 12})
        assert old_price(endpoint, tmp_path / "old") == 12
        with HotConfig(client, "c", model=Settings, cache=tmp_path / "new") as settings:
            client.compact(client.put("c", "{").revision)
            until(settings.store.refusals)
        assert old_price(endpoint, tmp_path / "none") == 12
    assert old_price(endpoint, tmp_path / "new") == 12
    with Client(endpoint) as client, HotConfig(client, "c", model=Settings, cache=tmp_path / "old") as settings:
        assert settings.current.price == 12
