"""The flags of ``kvctl config`` that override a check, or the recorded form of a configuration."""

from __future__ import annotations

import pytest

from recipes.config.json_schema.schema import DOCUMENT_FORMAT_MARK
from recipes.config.keys import schema_key
from tests.recipes.ctl.admin.commands import kvctl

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


async def test_format_and_tree_flags_override_the_recorded_format(kv, kvctl):
    await kv.put(schema_key("c"), {"type": "object", DOCUMENT_FORMAT_MARK: "toml"})
    await kvctl("config", "publish", "c", "--tree", "--wait=0s", stdin='{"size": 1}')
    assert ((await kv.get("c/size")).text, await kv.get("c")) == ("1", None)
    await kvctl("config", "publish", "c", "--format=yaml", "--wait=0s", stdin="size: 2\n")
    assert (await kv.get("c")).text == "size: 2\n"


@pytest.mark.parametrize(("flags", "has_hint"), [([], True), (["--format=toml"], False)])
async def test_file_in_another_format_gets_no_hint_if_the_format_was_chosen(kv, kvctl, tmp_path, flags, has_hint):
    await kv.put(schema_key("c"), {"type": "object", DOCUMENT_FORMAT_MARK: "toml"})
    file = tmp_path / "new.yaml"
    file.write_text("size: 1\n")
    error = await kvctl("config", "publish", "c", str(file), *flags, code=1)
    assert ("convert the file" in error) is has_hint
