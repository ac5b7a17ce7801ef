"""A current service runs with a role that an earlier release's ``kvctl`` granted, which also reads its records."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from pydantic import BaseModel

from recipes.sync import Client, Leadership, Service
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import KVCTL_IN_SHELL, LATEST, LATEST_VERSION, V0_7, checkout
from tests.support.suites import in_release
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

GRANTS = """
kvctl role add app
kvctl role grant-recipe app service shop
kvctl role grant-recipe app config config/shop
kvctl role grant-recipe app election leaders/shop/reconciler
"""


class Settings(BaseModel):
    price: int = 1


@pytest.mark.parametrize("release", [in_release(V0_7), LATEST], ids=["0.7.0", LATEST_VERSION])
def test_old_role_and_old_kvctl_work_with_the_records_of_a_current_service(
    release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with EmbeddedNode() as node:

        def old_shell(script: str, **variables: str) -> str:
            environ = os.environ | variables
            environ["PYTHONPATH"] = str(checkout(release))
            environ["ETCDCTL_ENDPOINTS"] = node.endpoint
            command = ["sh", "-ec", KVCTL_IN_SHELL + script]
            # `kvctl problems` exits with an error while there are problems.
            run = subprocess.run(command, cwd=tmp_path, env=environ, text=True, stdout=subprocess.PIPE, check=False)
            return run.stdout

        def is_shown(command: str, text: str) -> bool:
            return text in old_shell(f"kvctl {command}", KVCTL_USER="root:secret")

        old_shell(GRANTS)
        with Client(node.endpoint, timeout=30) as kv:
            kv.put("config/shop", '{"price": 10}')
            for name in ("root", "app"):
                kv.auth.add_user(name, "secret")
                kv.auth.grant_role(name, name)
            kv.auth.enable()

        monkeypatch.setenv("KVCTL_USER", "app:secret")
        svc = Service("shop", endpoints=node.endpoint)
        svc.config("config/shop", Settings)
        registration = svc.register(address="127.0.0.1:8000", check=None, drain=0)

        @svc.leader("reconciler")
        def reconcile(leadership: Leadership) -> None:
            raise LookupError("no such table: invoices")

        with svc:
            registration.update(metadata={"stage": "warm"})
            until(lambda: is_shown("services shop -w json", "warm"))
            until(lambda: is_shown("workers", "shop"))
            until(lambda: is_shown("config status config/shop", "current"))
            until(lambda: is_shown("problems", "keeps failing with LookupError"))
