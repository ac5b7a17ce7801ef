"""Writers store what a process with another environment needs, and nothing that belongs to the writer alone."""

from __future__ import annotations

import json
import logging
import os
import secrets
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, Field, SecretStr, model_validator
from pydantic_settings import BaseSettings

from recipes import Client, Flag, HotConfig
from recipes.config.model.binding import Binding
from recipes.config.writing.model_editor import ModelEditor
from tests.recipes.config.writer import Expanded, Write, Writer, both_writes
from tests.support.interceptor import Requests

pytestmark = pytest.mark.slow


class Database(BaseModel):
    host: str = "localhost"
    port: int = 1
    password: SecretStr = SecretStr("")


class Provider(BaseModel):
    name: str = ""
    key: Expanded = ""


class Webhook(BaseModel):
    token: str = Field(default_factory=secrets.token_hex)


class Pool(BaseModel):
    workers: int = 1
    threads: int = 1

    @model_validator(mode="after")
    def derive(self) -> Pool:
        if self.workers > 1 and "threads" not in self.model_fields_set:
            self.threads = 2 * self.workers
        return self


class Shop(BaseModel):
    db: Database = Database(host="main")
    spare: Database | None = None
    shards: dict[str, Database] = {}
    providers: list[Provider] = []
    keys: list[Expanded] = []
    webhooks: list[Webhook] = []
    routes: dict[str, str] = {}
    pool: Pool = Pool()
    beta: Flag = Flag(percent=5)
    zones: Annotated[list[str], AfterValidator(sorted)] = []
    ranked: Annotated[list[Provider], AfterValidator(lambda items: sorted(items, key=str))] = []
    headers: Annotated[dict[str, str], AfterValidator(lambda given: {key.lower(): given[key] for key in given})] = {}


class ShopWithEnvironment(BaseSettings, Shop, env_prefix="SHOP_", env_nested_delimiter="__"):
    pass


@pytest.mark.parametrize("model", [Shop, ShopWithEnvironment])
def test_update_of_a_tree_keeps_the_rest_of_a_nested_default(model: Any) -> None:
    assert Writer({}, model, format=None).update({"db.port": 2}) == {"db": {"host": "main", "port": 2}}


@both_writes
@pytest.mark.parametrize("order", [["/api", "/shop", "/"], ["/", "/api"]], ids=["new entry", "reordered"])
def test_mapping_is_stored_in_its_own_order(write: Write, order: list[str]) -> None:
    writer = Writer({"routes": {"/api": "web", "/": "web"}}, Shop)
    assert list(write(writer, {"routes": dict.fromkeys(order, "web")})["routes"]) == order


@both_writes
def test_new_item_keeps_its_generated_token(write: Write) -> None:
    hook = Webhook()
    assert write(Writer({}, Shop), {"webhooks": [hook]})["webhooks"] == [{"token": hook.token}]


@both_writes
def test_value_that_is_derived_only_after_the_change_is_not_stored(write: Write) -> None:
    assert write(Writer({"pool": {"workers": 1}}, Shop), {"pool": Pool(workers=4)})["pool"] == {"workers": 4}


def test_value_that_the_writers_environment_has_is_stored_by_update_and_reported_by_publish(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("SHOP_DB__HOST", "new")
    writer = Writer({"db": {"host": "old"}}, ShopWithEnvironment)
    changes = {"db": Database(host="new", port=2)}
    assert writer.update(changes) == {"db": {"host": "new", "port": 2}}
    assert not caplog.records
    assert writer.publish(changes) == {"db": {"port": 2}}
    assert "db.host is no longer stored" in caplog.text


def test_publish_does_not_report_a_partially_updated_default_as_the_environment(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Partial(ShopWithEnvironment, nested_model_default_partial_update=True):
        pass

    monkeypatch.setenv("SHOP_DB__PORT", "7")
    writer = Writer({"db": {"host": "old", "port": 2}}, Partial)
    assert writer.publish({"db": Database(host="main", port=2)}) == {"db": {"port": 2}}
    assert not caplog.records
    writer.publish({"db": Database(host="main", port=7)})
    assert [record.args for record in caplog.records] == [("c", "db.port")]


@both_writes
def test_object_copies_nothing_from_a_base_or_the_environment(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_DB__PASSWORD", "s3cret")
    writer = Writer({}, ShopWithEnvironment, base={"db": {"host": "shared"}})
    assert write(writer, {"db": writer.current.db.model_copy(update={"port": 2})}) == {"db": {"port": 2}}


@both_writes
def test_moved_and_edited_items_keep_their_unexpanded_input(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAIL_KEY", "s3cret")
    writer = Writer({"providers": [{"name": name, "key": "$MAIL_KEY"} for name in "ab"], "keys": ["$MAIL_KEY"]}, Shop)
    first, second = writer.current.providers
    providers = [Provider(name="new"), first, second.model_copy(update={"name": "c"})]
    written = write(writer, {"providers": providers, "keys": ["new", *writer.current.keys]})
    assert written["providers"][1:] == [{"name": name, "key": "$MAIL_KEY"} for name in "ac"]
    assert written["keys"] == ["new", "$MAIL_KEY"]


@both_writes
@pytest.mark.parametrize(
    ("name", "stored", "value"),
    [
        ("zones", ["b", "a"], ["a"]),
        ("ranked", [{"name": "b"}, {}], [Provider()]),
        ("headers", {"A": "1", "B": "2"}, {"a": "1"}),
    ],
)
def test_removal_works_if_a_validator_sorts_or_renames(write: Write, name: str, stored: Any, value: Any) -> None:
    written = write(Writer({name: stored}, Shop), {name: value})
    assert getattr(Shop.model_validate(written), name) == value


def lower_keys(given: dict[str, Any]) -> dict[str, Any]:
    return {key.lower(): value for key, value in given.items() if not key.startswith("#")}


class LegacyProvider(Provider):
    @model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        names = {"token": "key", "title": "name"}
        return data | {new: data[old] for old, new in names.items() if old in data}


class Normalized(Shop):
    lowered: Annotated[dict[str, Expanded], AfterValidator(lower_keys)] = {}
    tokens: Annotated[dict[str, SecretStr], AfterValidator(lower_keys)] = {}
    named: Annotated[list[Provider], AfterValidator(lambda items: [one for one in items if one.name])] = []
    profiles: Annotated[dict[str, Provider], AfterValidator(lower_keys)] = {}
    peers: Annotated[list[Expanded], AfterValidator(lambda items: list(dict.fromkeys(["self", *items])))] = []
    legacy: LegacyProvider = LegacyProvider()


def with_name(provider: Provider, name: str) -> Provider:
    return provider.model_copy(update={"name": name})


A, B = {"name": "a", "key": "$KEY_A"}, {"name": "b", "key": "$KEY_B"}

EDITS_OF_REARRANGED_INPUT = {
    "add to renamed": ("lowered", {"A": "$KEY_A"}, lambda old: old | {"b": "2"}, {"A": "$KEY_A", "b": "2"}),
    "edit renamed": ("lowered", {"A": "$KEY_A", "B": "1"}, lambda old: old | {"b": "2"}, {"A": "$KEY_A", "B": "2"}),
    "remove renamed": ("lowered", {"A": "$KEY_A", "B": "$KEY_B"}, lambda old: {"b": old["b"]}, {"B": "$KEY_B"}),
    "renamed secret": ("tokens", {"A": "1"}, lambda old: old | {"b": SecretStr("2")}, {"A": "1", "b": "2"}),
    "remove sorted": ("ranked", [B, A], lambda old: old[:1], [A]),
    "edit sorted": ("ranked", [B, A], lambda old: [old[0], with_name(old[1], "c")], [A, B | {"name": "c"}]),
    "remove filtered": ("named", [{}, A, B], lambda old: old[1:], [B]),
    "move entry": ("profiles", {"a": A, "b": B}, lambda old: {"c": old["b"]}, {"c": B}),
    "legacy name": ("legacy", {"token": "$KEY_A"}, lambda old: with_name(old, "a"), {"token": "$KEY_A", "name": "a"}),
}


@both_writes
@pytest.mark.parametrize("case", EDITS_OF_REARRANGED_INPUT)
def test_rearranged_input_stays_unexpanded(
    write: Write, case: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("KEY_A", "first secret")
    monkeypatch.setenv("KEY_B", "second secret")
    name, stored, edit, expected = EDITS_OF_REARRANGED_INPUT[case]
    writer = Writer({name: stored}, Normalized)
    written = write(writer, {name: edit(getattr(writer.current, name))})
    assert json.dumps(written[name]) == json.dumps(expected)
    assert not caplog.records


def test_dotted_name_keeps_the_rest_of_a_renamed_entry() -> None:
    written = Writer({"profiles": {"A": {"key": "k"}}}, Normalized).update({"profiles.a.name": "new"})
    assert Normalized.model_validate(written).profiles == {"a": Provider(name="new", key="k")}


@both_writes
def test_item_that_a_validator_adds_does_not_take_the_input_of_another(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PEER", "a")
    written = write(Writer({"peers": ["$PEER"]}, Normalized), {"peers": ["self", "a", "b"]})
    monkeypatch.setenv("PEER", "other")
    assert len(Normalized.model_validate(written).peers) == 3


def test_publish_keeps_an_entry_that_a_validator_hides() -> None:
    written = Writer({"lowered": {"#a": "1", "b": "2"}}, Normalized).publish({"lowered": {"b": "3"}})
    assert written["lowered"] == {"#a": "1", "b": "3"}


@both_writes
@pytest.mark.parametrize("name", ["", "new"])
def test_legacy_name_does_not_override_a_changed_field(write: Write, name: str) -> None:
    writer = Writer({"legacy": {"title": "old"}}, Normalized)
    written = write(writer, {"legacy": with_name(writer.current.legacy, name)})
    assert Normalized.model_validate(written).legacy.name == name


@pytest.mark.parametrize("port", [1, "invalid"])
@pytest.mark.parametrize("shard", [{"port": 2}, Database(port=2)], ids=["input", "object"])
def test_update_keeps_the_fields_of_another_release(shard: Any, port: Any) -> None:
    written = Writer({"shards": {"a": {"port": port, "tls": True}}}, Shop).update({"shards": {"a": shard}})
    assert written["shards"]["a"].items() >= {("port", 2), ("tls", True)}


def test_update_keeps_the_rest_of_a_nested_model_that_is_stored_under_a_legacy_name() -> None:
    class Renamed(BaseModel):
        db: Database = Database()

        @model_validator(mode="before")
        @classmethod
        def rename(cls, data: Any) -> Any:
            return {"db": data["database"]} if "database" in data else data

    assert Writer({"database": {"host": "a"}}, Renamed).update({"db.port": 2}) == {"database": {"host": "a", "port": 2}}
    written = Writer({"unknown": {}}, Renamed).update({"db.port": 2})
    assert written == {"unknown": {}, "db": {"port": 2}}


def test_update_stores_only_the_chosen_fields_of_new_objects_and_groups() -> None:
    writer = Writer({}, Shop)
    assert writer.update({"db.host": "a"}) == {"db": {"host": "a"}}
    assert writer.update({"db": Database(host="a")}) == {"db": {"host": "a"}}
    assert writer.update({"spare": Database(host="a")}) == {"spare": {"host": "a"}}
    assert writer.update({"spare": Database(host="a", port=1)}) == {"spare": {"host": "a", "port": 1}}
    assert writer.update({"beta.percent": 9}) == {"beta": {"percent": 9}}


def test_defaults_of_a_new_object_are_not_stored_where_they_could_override_the_environment() -> None:
    written = Writer({}, ShopWithEnvironment).update({"spare": Database(host="a"), "providers": [Provider(name="a")]})
    assert written == {"spare": {"host": "a"}, "providers": [{"name": "a"}]}


@both_writes
@pytest.mark.parametrize(("parent", "base"), [(BaseModel, None), (BaseModel, {}), (BaseSettings, None)])
def test_large_mapping_costs_no_more_validations_than_a_small_one(write: Write, parent: Any, base: Any) -> None:
    class Fleet(parent):
        shards: dict[str, Database] = Field({})

        @model_validator(mode="after")
        def count(self) -> Fleet:
            validations.append(self)
            return self

    validations: list[Fleet] = []
    counts = []
    for length in (2, 20):
        writer = Writer({"shards": {f"old{n}": {"port": 5} for n in range(length)}}, Fleet, base=base)
        shards = writer.current.shards | {f"new{n}": Database(port=6) for n in range(length)}
        validations.clear()
        write(writer, {"shards": shards})
        counts.append(len(validations))
    assert counts[0] == counts[1]


class Regional(BaseModel):
    size: int = 1
    db: Database = Database()
    quotas: dict[str, int] = {"confidential": 1}
    region: str = Field(default_factory=lambda: "eu")


@pytest.mark.asyncio
async def test_first_update_stores_no_default(kv: Client) -> None:
    await HotConfig(kv, "c", model=Regional, default=Regional()).update(size=2)
    assert (await kv.get("c")).json() == {"size": 2}


def test_tree_that_needs_a_key_stores_no_default_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DB_PASSWORD", "s3cret")

    class Plain(BaseModel):
        password: str = os.environ["DB_PASSWORD"]
        size: int = 4

    assert json.loads(ModelEditor(Binding("c", Plain, None)).write(Plain())) == {"size": 4}


@pytest.mark.asyncio
async def test_update_that_loses_the_race_to_be_first_logs_no_defaults(
    kv: Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "recipes")
    Requests(kv, monkeypatch).after("Txn", lambda: kv.put("c", {"size": 5}))
    await HotConfig(kv, "c", model=Regional, default=Regional()).update(size=2)
    assert (await kv.get("c")).json() == {"size": 2}
    assert "first update" not in caplog.text
