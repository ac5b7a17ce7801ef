"""Writers edit input: what ``update``, ``publish`` and ``default=`` store, and what they refuse."""

from __future__ import annotations

import dataclasses
import itertools
import json
import os
import secrets
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, Field, SecretStr, computed_field, model_validator
from pydantic_settings import BaseSettings

from recipes import Client, ConfigInvalidError, ConfigStore, HotConfig
from recipes.config.json_schema.bases import Base
from recipes.config.model.binding import Binding
from recipes.config.reading.loader import Loader
from recipes.config.writing.model_editor import ModelEditor

SECONDS = 60


class Database(BaseModel):
    host: str = "old"
    url: str | None = None

    @model_validator(mode="after")
    def derive(self) -> Database:
        self.url = self.url or f"postgresql://{self.host}/shop"
        return self


class Shop(BaseModel):
    db: Database = Database()
    price: int = 10
    fee: Annotated[float, AfterValidator(lambda percent: percent / 100)] = 0.01


def editor_of(model: Any, format: Any = "json") -> ModelEditor[Any]:
    return ModelEditor(Binding("c", model, format))


def published(value: Any, stored: Any = None) -> Any:
    return json.loads(editor_of(type(value)).write(value, stored))


def with_base(default: Any, base: Any) -> Any:
    loader = Loader(Binding("c", type(default), "json"), [Base("base", "json")], default)
    return loader.load([{b"": json.dumps(base).encode()}, {}])


def test_first_write_stores_neither_a_default_nor_a_derived_value() -> None:
    expected = {"price": 12}
    assert editor_of(Shop).edit(None, {"price": 12}, Shop()) == expected
    assert published(Shop(price=12)) == expected


@pytest.mark.parametrize("changes", [{"db.host": "new"}, {"db": Database(host="new")}], ids=["field", "object"])
def test_derived_value_follows_an_update(changes: dict[str, object]) -> None:
    assert editor_of(Shop).edit({"price": 1}, changes, None) == {"price": 1, "db": {"host": "new"}}


def test_error_about_a_converted_value_advises_an_update_that_works() -> None:
    with pytest.raises(ConfigInvalidError, match=r"fee would not be read back as given: call update\(\) with its"):
        published(Shop(fee=5), {})
    assert Shop.model_validate(editor_of(Shop).edit({}, {"fee": 5}, None)) == Shop(fee=5)


def test_derived_value_of_the_default_follows_a_base() -> None:
    class Flat(Database):
        price: int = 10

    assert with_base(Flat(host="mine", price=5), {"host": "new"}).model == Flat(host="new", price=5)


def test_derived_value_that_equals_its_default_is_not_stored() -> None:
    class Stage(BaseModel):
        name: str = "prod"
        debug: bool = False

        @model_validator(mode="after")
        def derive(self) -> Stage:
            if "debug" not in self.model_fields_set:
                self.debug = self.name == "dev"
            return self

    assert published(Stage(name="prod")) == {"name": "prod"}


def test_computed_field_is_not_stored() -> None:
    class Computed(BaseSettings, env_prefix="SHOP_"):
        price: int = 10

        @computed_field
        def double(self) -> int:
            return 2 * self.price

    assert editor_of(Computed).edit(None, {"price": 11}, Computed()) == {"price": 11}
    assert published(Computed(price=12)) == {"price": 12}


def test_outdated_derived_value_is_published_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    copied = Database(host="a").model_copy(update={"host": "b"})
    assert published(copied, {"host": "a"}) == {"host": "b", "url": "postgresql://a/shop"}
    assert "url is stored, and no longer follows" in caplog.text


def test_outdated_derived_value_that_may_contain_a_secret_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    class FromEnvironment(BaseSettings, Database, env_prefix="SHOP_"):
        pass

    monkeypatch.setenv("SHOP_HOST", "user:s3cret@a")
    with pytest.raises(ConfigInvalidError, match=r"url was derived .* update\(\)"):
        published(FromEnvironment().model_copy(update={"host": "b"}), {})
    assert editor_of(FromEnvironment).edit({}, {"host": "b"}, None) == {"host": "b"}


def test_irreversible_value_is_refused_as_an_object_and_accepted_as_input() -> None:
    editor = editor_of(Shop)
    with pytest.raises(ConfigInvalidError, match="fee would not be read back"):
        editor.write(Shop(fee=5))
    with pytest.raises(ValueError, match="fee would not be read back"):
        editor.edit(None, {"price": 1}, Shop(fee=5))
    assert "default= cannot be combined with a base, since fee" in with_base(Shop(fee=5), {"price": 1}).error.reason

    assert with_base(Shop(fee=5), {"fee": 7}).model == Shop(fee=7)
    assert editor.edit(None, {"fee": 7}, Shop(fee=5))["fee"] == 7
    assert published(Shop(fee=5, price=1), {"fee": 5})["fee"] == 5


@pytest.mark.asyncio
@pytest.mark.parametrize("damage", ['{"price": "free"}', "{", None], ids=["invalid", "unparsable", "deleted"])
async def test_publish_repairs_a_document_with_the_input_in_use(kv: Client, damage: str | None) -> None:
    await kv.put("c", {"fee": 5})
    async with HotConfig(kv, "c", model=Shop) as config:
        await (kv.delete("c") if damage is None else kv.put("c", damage))
        await config.wait_refused(timeout=SECONDS)
        await config.publish(config.current)
    assert (await kv.get("c")).json()["fee"] == 5


def test_no_value_of_a_factory_or_a_secret_default_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_HOSTS", "local")

    class Login(BaseModel):
        password: SecretStr = SecretStr("")

    @dataclasses.dataclass
    class Signer:
        key: str = dataclasses.field(default_factory=secrets.token_hex)

    class Private(BaseModel):
        price: int = 1
        tags: list[str] = ["constant"]
        labels: list[str] = Field(default_factory=list)
        zones: list[str] = Field(default_factory=lambda: ["from a function"])
        db: Database = Field(default_factory=Database)
        hosts: list[str] = Field(default_factory=lambda: [os.environ["SHOP_HOSTS"]])
        key: str = Field(default_factory=secrets.token_hex)
        login: Login = Login(password=SecretStr("s3cret"))
        signer: Signer = Signer()

    default = Private()
    binding = Binding("c", Private, "json")
    binding.generated.remember(default)
    expected = {"price": 2}
    assert ModelEditor(binding).edit(None, {"price": 2}, default) == expected
    assert json.loads(ModelEditor(binding).write(Private(price=2))) == expected


class Account(BaseModel):
    port: int = 1
    user: str = ""
    password: SecretStr = SecretStr("")


class Accounts(BaseModel):
    price: int = 1
    main: Account = Account(password="s3cret")
    named: dict[str, Account] = {"a": Account(password="s3cret")}
    listed: list[Account] = [Account(password="s3cret")]
    local: Account = Field(default_factory=lambda: Account(user="local"))


@pytest.mark.parametrize("stored", [None, {"price": 2}], ids=["first update", "later update"])
@pytest.mark.parametrize("group", ["main", "named.a", "listed.0"])
def test_update_does_not_copy_a_secret_from_the_default_of_a_group(group: str, stored: Any) -> None:
    editor = editor_of(Accounts)
    with pytest.raises(ValueError, match=f"would store the secret {group}.password"):
        editor.edit(stored, {f"{group}.port": 2}, Accounts())
    edited = editor.edit(stored, {f"{group}.port": 2, f"{group}.password": "chosen"}, Accounts())
    assert "chosen" in json.dumps(edited)
    assert "s3cret" not in json.dumps(edited)


def test_publish_does_not_copy_a_secret_from_the_default_of_a_group() -> None:
    value = Accounts(main=Accounts().main.model_copy(update={"port": 2}))
    with pytest.raises(ConfigInvalidError, match=r"would store the secret main\.password"):
        published(value, {})
    assert published(value, {"main": {"password": "s3cret"}})["main"]["port"] == 2


def test_secret_that_the_default_argument_sets_is_stored() -> None:
    edited = editor_of(Accounts).edit(None, {"main.port": 2}, Accounts(main=Account(password="chosen")))
    assert Accounts.model_validate(edited).main == Account(port=2, password="chosen")


def test_update_warns_if_it_must_copy_from_the_factory_of_a_group(caplog: pytest.LogCaptureFixture) -> None:
    editor_of(Accounts).edit({}, {"local.port": 2, "local.user": "chosen"}, None)
    assert not caplog.records
    assert editor_of(Accounts).edit({}, {"local.port": 2}, None) == {"local": {"port": 2, "user": "local"}}
    assert "local.user from a default factory is stored" in caplog.text


@pytest.mark.asyncio
async def test_store_publishes_the_generated_values_of_a_settings_model_but_not_its_environment(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Cookies(BaseModel):
        key: str = Field(default_factory=secrets.token_hex)

    class Signed(BaseSettings):
        price: int = 1
        salt: str = Field(default_factory=secrets.token_hex)
        pepper: str = Field(default_factory=secrets.token_hex)
        cookies: Cookies = Field(default_factory=Cookies)

    monkeypatch.setenv("PEPPER", "from the environment")
    signed = Signed(price=2)
    await ConfigStore(kv, "c").publish(signed)
    assert (await kv.get("c")).json() == {"price": 2, "salt": signed.salt, "cookies": {"key": signed.cookies.key}}


@pytest.mark.asyncio
async def test_store_publishes_the_values_of_default_factories_so_that_all_readers_share_them(kv: Client) -> None:
    class Signed(BaseModel):
        salt: str = Field(default_factory=secrets.token_hex)
        hosts: list[str] = Field(default_factory=lambda: ["a"])

    published = Signed()
    await ConfigStore(kv, "c").publish(published)
    assert (await kv.get("c")).json() == {"salt": published.salt, "hosts": ["a"]}


@pytest.mark.asyncio
@pytest.mark.parametrize("parent", [BaseModel, BaseSettings])
async def test_store_does_not_delete_a_tree_by_publishing_only_values_of_factories(kv: Client, parent: Any) -> None:
    class Limits(parent):
        limits: dict[str, int] = Field(default_factory=lambda: {"free": 1})

    await ConfigStore(kv, "c", tree=True).publish(Limits())
    assert (await kv.get("c/limits/free")).json() == 1


@pytest.mark.asyncio
async def test_publishing_only_values_of_factories_reaches_the_readers_of_a_tree(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    class Limits(BaseModel):
        token: SecretStr = Field(default_factory=lambda: SecretStr(secrets.token_hex()))
        limits: dict[str, int] = Field(default_factory=lambda: {"free": 1, "paid": 9})

    await kv.put("c/limits/free", "5")
    async with HotConfig(kv, "c", model=Limits, tree=True) as settings:
        await settings.publish(Limits())
        await settings.wait_for(lambda current: current.limits == {"free": 1, "paid": 9}, timeout=SECONDS)
    assert await kv.get("c/token") is None
    assert "limits.free is stored" in caplog.text


def test_tree_whose_values_all_come_from_the_environment_keeps_a_key_that_is_no_secret(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Login(BaseSettings):
        shop_token: SecretStr

    class Connection(Login):
        shop_host: str

    monkeypatch.setenv("SHOP_TOKEN", "hidden")
    monkeypatch.setenv("SHOP_HOST", "main")
    assert json.loads(editor_of(Connection, None).write(Connection())) == {"shop_host": "main"}
    with pytest.raises(ConfigInvalidError, match="a tree without keys counts as deleted"):
        editor_of(Login, None).write(Login())


def test_value_that_a_validator_always_renews_blocks_nothing() -> None:
    class Stamped(BaseModel):
        price: int = 1
        stamp: int = 0

        @model_validator(mode="after")
        def renew(self) -> Stamped:
            self.stamp = next(stamps)
            return self

    stamps = itertools.count(1)
    assert editor_of(Stamped).edit(None, {"price": 2}, Stamped()) == {"price": 2}
    assert with_base(Stamped(price=3), {}).model.price == 3


class Renamed(BaseModel):
    seconds: int = 1

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data: Any) -> Any:
        if "minutes" in data:
            return {"seconds": data["minutes"] * 60}
        return {"seconds": data["timeout"]} if "timeout" in data else data


def test_update_is_not_hidden_by_a_legacy_name() -> None:
    assert editor_of(Renamed).edit({"timeout": 5}, {"seconds": 7}, None) == {"timeout": 7}
    with pytest.raises(ValueError, match="seconds would not change, because the model prefers the stored minutes"):
        editor_of(Renamed).edit({"minutes": 5}, {"seconds": 7}, None)


class Site(BaseModel):
    name: str = ""
    db: Database = Database(host="main")

    @model_validator(mode="before")
    @classmethod
    def expand(cls, data: Any) -> Any:
        return {"name": data} if isinstance(data, str) else data


class Sites(BaseModel):
    sites: list[Site] = []
    token: str = ""

    @model_validator(mode="after")
    def generate(self) -> Sites:
        self.token = self.token or secrets.token_hex()
        return self


@pytest.mark.parametrize("item", ["a", {"name": "a"}], ids=["short form", "group"])
def test_update_writes_out_only_the_group_that_it_enters(item: Any) -> None:
    edited = editor_of(Sites).edit({"sites": [item, "b"]}, {"sites.0.db.url": "chosen"}, None)
    assert edited == {"sites": [{"name": "a", "db": {"host": "main", "url": "chosen"}}, "b"]}


def test_publish_leaves_unchanged_items_as_they_are_stored() -> None:
    item = {"db": {}, "of_another_release": 1}
    value = Sites(sites=[{"name": "new"}, item], token="t")
    assert published(value, {"sites": [item], "token": "t"})["sites"][1] == item


@pytest.mark.parametrize("parent", [BaseModel, BaseSettings])
def test_long_list_costs_no_more_validations_than_a_short_one(parent: Any) -> None:
    class Fleet(parent):
        databases: list[Database] = Field([])

        @model_validator(mode="after")
        def count(self) -> Fleet:
            validations.append(self)
            return self

    validations: list[Fleet] = []
    counts = []
    for length in (2, 50):
        value = Fleet(databases=[Database(host=str(number)) for number in range(length)])
        validations.clear()
        assert "url" not in editor_of(Fleet).write(value)
        counts.append(len(validations))
    assert counts[0] == counts[1]
