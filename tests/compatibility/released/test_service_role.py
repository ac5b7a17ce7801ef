"""A role from ``kvctl role grant-service`` of 0.8.0 covers the keys that were added since, also after a failover."""

from __future__ import annotations

import asyncio
import os
import runpy
import subprocess
from pathlib import Path

import pytest

from recipes import Client, Lock, OutcomeUnknownError, Session
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import KVCTL, V0_8, checkout
from tests.recipes.unreliable import lose_response
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.processes, pytest.mark.slow]

PROGRAM = """
from typing import Literal
from pydantic import BaseModel
from recipes import Service

svc = Service("shop", ttl=60)
logins = svc.limit("logins", 2, per=3600, timeout=60)
handled = []

class Placed(BaseModel):
    kind: Literal["placed"] = "placed"

@svc.subscribe("orders", match="kind")
async def on_placed(event: Placed) -> None:
    handled.append(event.kind)
"""


async def test_service_works_with_its_role_of_0_8_0(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    with EmbeddedNode() as node:
        monkeypatch.setenv("KVCTL_ENDPOINTS", node.endpoint)
        monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
        grant = [*KVCTL, "role", "grant-service", "shop", "shop:svc", "--publish=orders", "--write=own/"]
        environment = {**os.environ, "PYTHONPATH": str(checkout(V0_8))}
        await asyncio.to_thread(subprocess.run, grant, cwd=tmp_path, env=environment, check=True)
        async with Client(node.endpoint, timeout=SECONDS_MAX) as root:
            for name in ("root", "shop"):
                await root.auth.add_user(name, "secret")
                await root.auth.grant_role(name, name)
            await root.auth.enable()

        monkeypatch.setenv("KVCTL_USER", "shop:secret")
        shop = runpy.run_path(str(tmp_path / "shop.py"))
        async with shop["svc"] as svc:
            # Before a member of a consumer group ignores a message of an unknown kind, it reads which kinds the other
            # members handle. The old role must permit that read.
            for kind in ("unknown", "placed"):
                await svc.publish("orders", {"kind": kind}, key="order")
            await eventually(lambda: shop["handled"] == ["placed"])

            lose_response(monkeypatch, b"own/seen", lambda _: asyncio.sleep(0))
            with pytest.raises(OutcomeUnknownError, match=r"puts\.voided/"):
                await svc.client.put("own/seen", "", ttl=3600, if_absent=True)
            assert await svc.client.put("own/seen", "", ttl=3600, if_absent=True)

            lost = lose_response(monkeypatch, b".later", lambda _: asyncio.sleep(0))
            assert await shop["logins"].allow("ada")
            await lost[0]()
            assert [await shop["logins"].allow("ada") for _ in range(2)] == [True, False]

            async with Session(svc.client, ttl=3600) as session:
                lost = lose_response(monkeypatch, b"own/lock", lambda _: asyncio.sleep(0))
                async with Lock(svc.client, "own/lock", session=session):
                    assert lost
                await lost[0]()
                async with Lock(svc.client, "own/lock", timeout=SECONDS_MAX) as held:
                    assert not held.lost.is_set()
