"""``kvctl locks`` shows and releases the true holders."""

from __future__ import annotations

import pytest

from recipes import Client, Session
from tests.recipes.ctl.process.launching import kvctl_here

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

CONTENDERS = [
    ("api/permits", "", "holds"),
    ("api/permits", "", "holds"),
    ("api/permits", "", "waits"),
    ("api/permits", "-of-4", "holds"),
    ("api", "", "waits"),
    ("api/permits", "-of-9", "waits"),
    ("db/read", "", "holds"),
    ("db/read", "", "holds"),
    ("db/write", "", "waits"),
    ("db/read", "", "waits"),
    ("orders/7", "", "holds"),
    ("orders", "", "waits"),
]


async def test_locks_command_applies_each_recipes_wait_rule(kv: Client, endpoint: str, namespace: str) -> None:
    async def locks(*words: str) -> str:
        _, output, errors = await kvctl_here(endpoint, "locks", *words, f"--namespace={namespace}")
        return output + errors

    await kv.put("api/size", "2")
    async with Session(kv, ttl=60) as session:
        keys = []
        for number, (queue, suffix, _) in enumerate(CONTENDERS):
            keys.append(f"{queue}/{session.lease_id:x}-{number}{suffix}")
            await kv.put(keys[-1], f"owner-{number:02}", lease=session)
        rows = (await locks()).splitlines()
        for number, (_, _, state) in enumerate(CONTENDERS):
            assert any(f"owner-{number:02}" in row and state in row for row in rows), (number, rows)
        assert "waits" in await locks("db/write")
        assert "is not held" in await locks("release", "db/write")
        await locks("release", "api", f"--token={(await kv.get(keys[1])).create_revision}")
        assert [await kv.get(key) is not None for key in keys[:3]] == [True, False, True]
