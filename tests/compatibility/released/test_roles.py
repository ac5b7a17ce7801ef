"""The changelog's commands find and narrow a role that 0.4.0 made too wide."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from recipes.errors import ClientError
from recipes.sync import Client
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import KVCTL_IN_SHELL, V0_4, checkout
from tests.docs.guides.reader import blocks

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_documented_upgrade_commands_make_an_old_overly_wide_config_role_read_only(tmp_path: Path) -> None:
    find, narrow = blocks("CHANGELOG#roles-that-are-too-wide")
    with EmbeddedNode() as node:

        def shell(script: str, **variables: str) -> str:
            environ = {**os.environ, "ETCDCTL_ENDPOINTS": node.endpoint, **variables}
            return subprocess.check_output(
                ["sh", "-ec", KVCTL_IN_SHELL + script], cwd=tmp_path, env=environ, text=True, timeout=120
            )

        shell("kvctl role add app; kvctl role grant-recipe app config config/", PYTHONPATH=str(checkout(V0_4)))
        assert "[config/, config0)" in shell(find)
        shell(narrow)
        assert "[config/, config0)" not in shell(find)

        with Client(node.endpoint, timeout=30) as kv:
            kv.put("config/shop", "price: 10")
            for name in ("root", "app"):
                kv.auth.add_user(name, "secret")
                kv.auth.grant_role(name, name)
            kv.auth.enable()
        with Client(node.endpoint, user="app", password="secret", timeout=30) as kv:
            assert kv.get("config/shop").text == "price: 10"
            with pytest.raises(ClientError, match="permission denied"):
                kv.put("config/shop", "price: 0")
