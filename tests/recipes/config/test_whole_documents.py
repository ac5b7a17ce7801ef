"""A whole document resets no value that the program declares, and shows no secret that an alias has repeated."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

import pytest
from pydantic import AliasChoices, BaseModel, Field, SecretStr

from recipes import Client, ConfigInvalidError, ConfigStore, Flag, HotConfig
from tests.recipes.config.commands import config, store_schemas
from tests.recipes.ctl.admin.commands import Kvctl

__all__ = ["config"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


class Database(BaseModel):
    host: str = Field("localhost", validation_alias=AliasChoices("host", "server"))
    port: int = 5432


class Settings(BaseModel):
    greeting: str = "Hello"
    db: Database = Database()
    replica: Database = Database(host="replica")
    limits: dict[str, int] = {"free": 1}
    cart: Flag = Flag(enabled=True)
    password: SecretStr = SecretStr("")


DEFAULT = Settings(db=Database(host="prod-db"))


@pytest.mark.parametrize("writer", ["publish", "stage"])
@pytest.mark.parametrize(
    ("document", "lost"),
    [
        ({}, "db"),
        ({"greeting": "Hi"}, "db"),
        ({"db": {"port": 1}}, "db.host"),
        ({"db": {"host": "new"}, "replica": {"port": 1}}, "replica.host"),
    ],
)
async def test_first_document_must_have_the_values_of_the_program(
    kv: Client, writer: str, document: Any, lost: str
) -> None:
    await store_schemas(kv, "c", DEFAULT, None)
    store = ConfigStore(kv, "c")
    write = store.publish if writer == "publish" else partial(store.stage, percent=10)
    with pytest.raises(ConfigInvalidError, match=f"the value that the program gives {lost} is not stored yet"):
        await write(document)
    assert await store.history() == []
    await write(document, check=False)


@pytest.mark.parametrize("command", ["publish c", "stage c --percent=10"])
async def test_kvctl_refuses_it_too_and_its_advice_works(kv: Client, config: Kvctl, command: str) -> None:
    await store_schemas(kv, "c", DEFAULT, None)
    assert "add db to the document, or pass --unchecked" in await config(*command.split(), stdin="{}", code=1)
    await config(*command.split(), "--wait=0", stdin=json.dumps({"db": {"host": "prod-db"}}))
    await config(*command.split(), "--wait=0", "--unchecked", stdin=json.dumps({"replica": {}}))


async def test_document_may_replace_a_mapping_a_flag_and_what_was_stored(kv: Client) -> None:
    await store_schemas(kv, "c", DEFAULT, None)
    store = ConfigStore(kv, "c")
    await store.publish({"db": {"server": "prod-db"}, "limits": {"pro": 9}, "cart": {"percent": 5}})
    await store.publish({"greeting": "Hi"})
    assert (await kv.get("c")).json() == {"greeting": "Hi"}


async def test_base_may_supply_the_values_and_needs_none_itself(kv: Client) -> None:
    await store_schemas(kv, "c", DEFAULT)
    await ConfigStore(kv, "common").publish({"replica": {"port": 1}})
    with pytest.raises(ConfigInvalidError, match="gives db is not"):
        await ConfigStore(kv, "c").publish({})
    await ConfigStore(kv, "common").publish({"db": {"host": "shared"}})
    await ConfigStore(kv, "c").publish({"db": {"port": 1}})


@pytest.mark.parametrize("was_stored", [False, True])
async def test_repair_of_an_unreadable_document_is_compared_with_the_one_before(kv: Client, was_stored: bool) -> None:
    await store_schemas(kv, "c", DEFAULT, None)
    store = ConfigStore(kv, "c")
    if was_stored:
        await store.publish({"db": {"host": "prod-db"}})
    await kv.put("c", "{")
    if was_stored:
        await store.publish({})
    else:
        with pytest.raises(ConfigInvalidError, match="gives db is not"):
            await store.publish({})


async def test_program_can_publish_an_object_with_the_defaults_of_its_class(kv: Client) -> None:
    await store_schemas(kv, "c", DEFAULT, None)
    async with HotConfig(kv, "c", model=Settings, default=DEFAULT) as settings:
        version = await settings.publish(Settings(greeting="Hi"))
        await settings.wait_for(lambda _: settings.version == version)
        assert settings.current == Settings(greeting="Hi")


@pytest.mark.parametrize("alias", ["greeting: *p", "limits: {*p : 1}", "spare: [*p]"])
@pytest.mark.parametrize("edits", [["password=new"], ["db.port=1", "password=new"]], ids=["at once", "later"])
async def test_alias_of_a_secret_stays_hidden_after_the_secret_is_replaced(
    kv: Client, config: Kvctl, alias: str, edits: list[str]
) -> None:
    await store_schemas(kv, "c.yaml", Settings(), None)
    await kv.put("c.yaml", f"password: &p hunt3r2\n{alias}\ndb: {{host: main}}")
    shown = [await config("get", "c.yaml"), await config("set", "c.yaml", edits[0], "--dry-run")]
    for edit in edits:
        shown += [await config("set", "c.yaml", edit, "--wait=0"), await config("get", "c.yaml")]
    shown.append(await config("history", "c.yaml"))
    assert [text for text in shown if "hunt3r2" in text] == []
    assert "host: main" in await config("get", "c.yaml")
    assert "hunt3r2" in await config("get", "c.yaml", "--show-secrets")


async def test_alias_that_stays_or_goes_with_its_field_marks_no_field_as_secret(kv: Client, config: Kvctl) -> None:
    await store_schemas(kv, "c.yaml", Settings(), None)
    store = ConfigStore(kv, "c.yaml")
    for document in ("password: &p one\ngreeting: *p", "password: &p two\ngreeting: *p", "{}", "greeting: Hi"):
        await store.publish(document)
    assert "greeting: Hi" in await config("get", "c.yaml")


async def test_secret_that_is_a_key_of_the_document_itself_is_hidden(kv: Client, config: Kvctl) -> None:
    await store_schemas(kv, "c.yaml", Settings(), None)
    await kv.put("c.yaml", "password: &p hunt3r2\n*p : 1\ngreeting: Hi")
    assert "hunt3r2" not in await config("get", "c.yaml")
