"""``kvctl config set`` stores the placeholder of a secret only on request."""

from __future__ import annotations

import pytest

from recipes.config.keys import schema_key
from tests.recipes.ctl.admin.test_admin import kvctl

__all__ = ["kvctl"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def test_set_refuses_the_placeholder_of_a_secret_unless_it_is_unchecked(kv, kvctl):
    await kv.put(schema_key("c"), {"type": "object", "properties": {"token": {"type": "string", "writeOnly": True}}})
    await kv.put("c", {"token": "real"})
    command = ["config", "set", "c", "token=<secret>", "--wait=0s"]
    assert "would replace the secret in token" in await kvctl(*command, code=1)
    assert (await kv.get("c")).json() == {"token": "real"}
    await kvctl(*command, "--unchecked")
    assert (await kv.get("c")).json() == {"token": "<secret>"}
