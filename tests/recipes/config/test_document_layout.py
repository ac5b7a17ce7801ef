"""A program's write keeps the comments, aliases and layout of the stored document."""

from __future__ import annotations

import pytest
from pydantic import BaseModel

from recipes import Client, ConfigStore, HotConfig
from recipes.config.secrets.redaction import Redactor
from recipes.config.writing.layout import ALIASES_LOST, lay_out

YAML = "# Ask the payment team.\neu: &limits\n  refund: 100  # by contract\n\nus: *limits\nsize:   1\n"
TOML = "# Ask the payment team.\nsize =   1\n\n[eu]\nrefund = 100  # by contract\n"


class Settings(BaseModel):
    eu: dict[str, int] = {}
    us: dict[str, int] = {}
    size: int = 0


@pytest.mark.asyncio
@pytest.mark.parametrize(("key", "text"), [("c.yaml", YAML), ("c.yaml", YAML.replace("\n", "\r\n")), ("c.toml", TOML)])
async def test_every_write_changes_only_the_text_of_its_field(kv: Client, key: str, text: str) -> None:
    await kv.put(key, text)
    async with HotConfig(kv, key, model=Settings) as settings:
        await settings.publish(settings.current.model_copy(update={"size": 2}))
        await settings.update(size=3)
        await settings.stage(settings.current.model_copy(update={"size": 4}), labels={"zone": "a"})
        await settings.store.update({"size": 5})
        written = [entry.document for entry in await settings.store.history()]
        assert written == [text.replace("  1", f"  {size}") for size in (5, 4, 3, 2, 1)]
        assert (await settings.store.staged()).document == written[0]


@pytest.mark.asyncio
async def test_update_keeps_the_digits_of_another_json_field(kv: Client, store: ConfigStore) -> None:
    await kv.put("c", '{"rate": 0.123456789012345678901, "size": 1}')
    await store.update({"size": 2})
    assert (await kv.get("c")).text == '{"rate": 0.123456789012345678901, "size": 2}'


@pytest.mark.asyncio
async def test_publish_replaces_malformed_json_that_has_a_long_number(kv: Client) -> None:
    await kv.put("c", '{"since": 1700000000000000,}')
    await HotConfig(kv, "c", model=Settings).publish(Settings(size=2), expect_version=(await kv.get("c")).mod_revision)
    assert (await kv.get("c")).json()["size"] == 2


@pytest.mark.parametrize(
    ("format", "stored", "wanted", "result"),
    [
        ("yaml", "# top\nr:\n  a: 1  # A\n  b: 2\n", "r:\n  b: 2\n  a: 1\n", "# top\nr:\n  b: 2\n  a: 1  # A\n"),
        ("toml", "[r]\na = 1  # A\n", "[r]\nb = 2\na = 1\n", "[r]\nb = 2\na = 1  # A\n"),
        ("toml", "[r]\na =   1\n", "[r]\na = 1\n[s]\nb = 2\n", "s = {b = 2}\n[r]\na =   1\n"),
        ("yaml", "hosts: []\n", "hosts:\n- a\n", "hosts:\n- a\n"),
        ("yaml", "# broken\n[", "a: 1\n", "a: 1\n"),
    ],
    ids=["reordered", "new first entry", "new section", "generated", "unreadable"],
)
def test_layout_follows_the_wanted_order_and_keeps_comments(format, stored, wanted, result) -> None:
    assert lay_out(stored, wanted, format, Redactor(), is_command=False) == (result, "")


def test_lost_aliases_are_reported() -> None:
    stored = "a: &a 1  # shared\nb: *a\n"
    assert lay_out(stored, "b: 1\na: 1\n", "yaml", Redactor(), False) == ("b: 1\na: 1  # shared\n", ALIASES_LOST)
