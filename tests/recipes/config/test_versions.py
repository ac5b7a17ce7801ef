"""Several versions of a program, each with its own environment, share one configuration."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest
from pydantic import BaseModel, Field, SecretStr
from pydantic_settings import BaseSettings

from recipes import Client, ConfigInvalidError, ConfigStore, HotConfig
from recipes.config.documents.document import read_document
from recipes.config.json_schema.schema import field_paths
from recipes.config.model.binding import Binding
from recipes.config.reporting import reports
from recipes.config.reporting.stored_schema import store_schema
from recipes.config.writing.model_editor import ModelEditor
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SECONDS = 60


class Server(BaseModel):
    host: str = "a"


class WeightedServer(Server):
    weight: int = 1


class Older(BaseModel):
    limit: int = 1000
    db: Server = Server()


class Newer(BaseModel):
    limit: int = 1000
    db: WeightedServer = WeightedServer()
    rate: float = 5


@pytest.mark.asyncio
@pytest.mark.parametrize("options", [{"format": "json"}, {"format": "yaml"}, {"format": "toml"}, {"tree": True}])
async def test_config_publish_from_an_older_model_keeps_the_fields_of_a_newer_one(
    kv: Client, options: dict[str, Any]
) -> None:
    async with HotConfig(kv, "app", model=Newer, default=Newer(), **options) as newer:
        await newer.publish(Newer(rate=2, db=WeightedServer(weight=3)))
        async with HotConfig(kv, "app", model=Older, **options) as older:
            await older.publish(Older(limit=7, db=Server(host="b")))
            await newer.wait_for(lambda settings: settings.limit == 7, timeout=SECONDS)
            assert newer.current == Newer(limit=7, rate=2, db=WeightedServer(host="b", weight=3))
            await older.stage(Older(limit=8), percent=1)
            await older.store.promote()
            await newer.wait_for(lambda settings: settings.limit == 8, timeout=SECONDS)
            assert newer.current == Newer(limit=8, rate=2, db=WeightedServer(weight=3))


def test_config_publish_keeps_unknown_fields_of_list_items_and_fails_if_it_would_drop_one() -> None:
    class Pool(BaseModel):
        servers: list[Server]

    stored: Any = {"servers": [{"host": "a", "weight": 2}, {"host": "b", "weight": 3}]}

    def published(*hosts: str) -> object:
        pool = Pool(servers=[Server(host=host) for host in hosts])
        return json.loads(ModelEditor(Binding("app", Pool, "json")).write(pool, stored))["servers"]

    assert published("c", "b", "a") == [{"host": "c"}, {"host": "b", "weight": 3}, {"host": "a", "weight": 2}]
    assert published("b") == [{"host": "b", "weight": 3}]
    with pytest.raises(ConfigInvalidError, match=r"it would drop servers\.1\.weight"):
        published("a", "c")


def test_config_serialization_keeps_unknown_yaml_fields_as_written() -> None:
    text = "version: 1.10\ncountry: no\nzip: 01234\nquoted: '010'\n"
    editor = ModelEditor(Binding("app", Server, "yaml"))
    assert editor.write(Server(), read_document(text, "yaml")) == text


@pytest.mark.asyncio
async def test_strict_config_publish_drops_misspelled_fields_but_refuses_to_drop_a_newer_models_field(
    kv: Client,
) -> None:
    class Strict(Older, extra="forbid"):
        pass

    await kv.put("app@schema", Binding("app", Newer, "json").shared_schema())
    async with HotConfig(kv, "app", model=Strict, default=Strict()) as config:
        await kv.put("app", '{"rate": 2}')
        await config.wait_refused(timeout=SECONDS)
        with pytest.raises(ConfigInvalidError, match="it would drop rate, which another version"):
            await config.publish(Strict(limit=7))
        await kv.put("app", '{"limt": 2}')
        await config.wait_refused(2, timeout=SECONDS)
        await config.publish(Strict(limit=7))
        await config.wait_for(lambda settings: settings.limit == 7, timeout=SECONDS)


@pytest.mark.asyncio
async def test_strict_config_publish_drops_misspelled_fields_if_no_schema_is_stored(kv: Client) -> None:
    class Strict(Older, extra="forbid"):
        pass

    async with HotConfig(kv, "app", model=Strict, default=Strict(), store_schema=False) as config:
        await kv.put("app", '{"limt": 2}')
        await config.wait_refused(timeout=SECONDS)
        await config.publish(Strict(limit=7))
        await config.wait_for(lambda settings: settings.limit == 7, timeout=SECONDS)


@pytest.mark.asyncio
async def test_stored_config_schema_merges_the_fields_of_every_model_version(kv: Client) -> None:
    class Renamed(BaseModel):
        maximum: int = 1000

    async def fields_after(model: type[BaseModel]) -> set[str]:
        schema = Binding("app", model, "json").shared_schema()
        await store_schema(kv, "app", schema)
        return {".".join(path) for path in field_paths(await ConfigStore(kv, "app").schema() or {})}

    older = await fields_after(Older)
    newer = await fields_after(Newer)
    assert newer - older == {"rate", "db.weight"}
    assert await fields_after(Older) == newer
    before = await kv.get("app@schema")
    assert await fields_after(Older) == newer
    assert await kv.get("app@schema") == before
    assert await fields_after(Renamed) == newer | {"maximum"}
    assert await fields_after(Newer) == newer | {"maximum"}


@pytest.mark.asyncio
async def test_stored_config_schema_stops_requiring_a_field_that_the_current_model_removed(kv: Client) -> None:
    class Retiring(Older):
        token: str

    await kv.put("app@schema", Binding("app", Retiring, "json").shared_schema())
    await kv.put("app", "{}")
    async with HotConfig(kv, "app", model=Older) as config:

        async def is_accepted() -> bool:
            return not (await config.store.check("{}")).problems

        await eventually(is_accepted)


# Tests of settings that also read environment variables.


class Database(BaseModel):
    host: str = "localhost"
    password: str


class FromEnvironment(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__"):
    pool: int = 4
    region: str = "us"
    token: str
    db: Database


@pytest.fixture
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_TOKEN", "s3cret")
    monkeypatch.setenv("SHOP_DB__PASSWORD", "s3cret")


@pytest.mark.asyncio
@pytest.mark.usefixtures("_environment")
@pytest.mark.parametrize("key", ["app", "app.yaml"])
async def test_config_values_from_the_environment_are_neither_stored_nor_required(kv: Client, key: str) -> None:
    async with HotConfig(kv, key, model=FromEnvironment, default=FromEnvironment()) as config:
        await config.publish(FromEnvironment(pool=11, db={"host": "db1"}))
        await config.wait_for(lambda settings: settings.pool == 11, timeout=SECONDS)
        document = (await kv.get(key)).text
        assert read_document(document, "yaml") == {"pool": 11, "db": {"host": "db1"}}
        await config.publish(config.current.model_copy(update={"pool": 4}))
        await config.wait_for(lambda settings: settings.pool == 4, timeout=SECONDS)
        await config.stage(config.current.model_copy(update={"pool": "12"}), percent=1)
        await config.store.publish(config.current)
        await eventually(config.store.schema)
        assert (await config.store.check(document)).problems == ()
    assert [item.key for item in await kv.range("", prefix=True) if b"s3cret" in item.value] == []


@pytest.mark.usefixtures("_environment")
def test_config_serialization_stores_an_explicit_value_that_overrides_an_environment_variable() -> None:
    binding = Binding("app", FromEnvironment, "json")
    document = ModelEditor(binding).write(FromEnvironment(token="shared"))
    assert json.loads(document) == {"token": "shared"}
    assert "s3cret" not in ModelEditor(binding).write(FromEnvironment(pool=5), json.loads(document))


@pytest.mark.usefixtures("_environment")
def test_config_serialization_stores_a_default_only_if_it_was_set() -> None:
    class Plain(BaseModel):
        pool: int = 4
        tags: list[str] = Field(default_factory=list)
        token: str = Field(default_factory=lambda: os.environ["SHOP_TOKEN"])
        password: SecretStr = SecretStr(os.environ["SHOP_DB__PASSWORD"])

    binding = Binding("app", Plain, "json")
    assert json.loads(ModelEditor(binding).write(Plain())) == {}
    assert json.loads(ModelEditor(binding).write(Plain(pool=4))) == {"pool": 4}
    assert json.loads(ModelEditor(binding).write(Plain(password="other")))["password"] == "other"


@pytest.mark.asyncio
async def test_config_store_keeps_only_the_newest_rejection_reports(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The copy of the last good version counts towards this limit, which leaves room for three reports.
    monkeypatch.setattr(reports, "REFUSALS_MAX", 4)
    await kv.put("app", "{}")
    await kv.put("app", "{")
    for number in range(5):
        async with HotConfig(kv, "app", model=Older, default=Older(), instance=f"pod-{number}"):
            await eventually(lambda number=number: kv.get(f"app@refused/pod-{number}/{os.getpid()}"))
    assert [one.instance for one in await ConfigStore(kv, "app").refusals()] == ["pod-2", "pod-3", "pod-4"]


@pytest.mark.usefixtures("_environment")
def test_settings_are_not_written_if_validation_ignores_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    # Simulate pydantic-settings 2.6.0, which sets this flag.
    monkeypatch.setattr(BaseSettings.__init__, "__pydantic_base_init__", True, raising=False)

    class Affected(FromEnvironment): ...

    with pytest.raises(ConfigInvalidError, match="upgrade it"):
        ModelEditor(Binding("app", Affected, "json")).write(Affected())
