"""Commands say when the name that they were given matches nothing."""

from __future__ import annotations

import pytest

from recipes import Queue
from recipes.config.keys import schema_key
from tests.recipes.ctl.admin.commands import both_outputs, kvctl

__all__ = ["kvctl"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.mark.parametrize(("name", "warns"), [("mail", False), ("mial", True)])
async def test_pause_warns_only_of_a_queue_without_keys(kv, endpoint, namespace, name, warns):
    await Queue(kv, "mail").put("to ada")
    _, warnings = await both_outputs("queue", "pause", name, "--endpoints", endpoint, "--namespace", namespace)
    assert ("has no items and no consumers" in warnings) is warns


@pytest.mark.parametrize("stored", ["c", schema_key("c")])
async def test_status_fails_only_without_a_document_and_a_schema(kv, kvctl, stored):
    assert "there is no configuration at" in await kvctl("config", "status", "c", code=1)
    await kv.put(stored, {"type": "object"})
    await kvctl("config", "status", "c")
