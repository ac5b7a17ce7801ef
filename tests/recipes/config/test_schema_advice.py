"""Where the application's code parses a value, the stored schema only advises. Elsewhere it still refuses."""

from __future__ import annotations

import enum
import json
from collections import defaultdict
from random import Random
from typing import Annotated, Any, Literal

import pytest
from pydantic import (
    BaseModel,
    BeforeValidator,
    Field,
    OnErrorOmit,
    SecretStr,
    StringConstraints,
    WrapValidator,
    create_model,
    model_validator,
    root_validator,
    validator,
)
from pydantic_settings import BaseSettings

from recipes import Client, ConfigStore
from recipes.config.json_schema.schema import SchemaReport, examine
from recipes.config.model.binding import Binding
from recipes.config.secrets.redaction import Redactor
from tests.recipes.config.commands import config, store_schemas
from tests.recipes.ctl.admin.commands import Kvctl

__all__ = ["config"]


class Level(enum.Enum):
    INFO = "info"

    @classmethod
    def _missing_(cls, value: Any) -> Level | None:
        return cls.__members__.get(value)


class Legacy(BaseModel, extra="forbid"):
    size: int

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data: dict[str, Any]) -> dict[str, Any]:
        return {"size" if name == "capacity" else name: value for name, value in data.items()}


class Shorthand(BaseModel):
    host: str

    @model_validator(mode="wrap")
    @classmethod
    def expand(cls, data: Any, handler: Any) -> Any:
        return handler({"host": data} if isinstance(data, str) else data)


class Constructed(BaseModel):
    port: int

    def __init__(self, address: str) -> None:
        super().__init__(port=address.partition(":")[2])


class Coerced(BaseModel, coerce_numbers_to_str=True):
    name: str


Methods = Annotated[list[Literal["get"]], BeforeValidator(lambda names: [name.lower() for name in names])]

FORMS: list[tuple[Any, Any]] = [
    (Methods, ["GET"]),
    (Annotated[list[int], BeforeValidator(lambda value: [value])], 80),
    (Annotated[list[int], WrapValidator(lambda value, handler: handler(value or []))], None),
    (Annotated[str, StringConstraints(strip_whitespace=True, max_length=1)], " a "),
    (list[OnErrorOmit[int]], [1, "many"]),
    (Level, "INFO"),
    (Legacy, {"capacity": 5}),
    (Shorthand, "db"),
    (Constructed, {"address": "db:5"}),
    (Coerced, {"name": 5}),
]


def report_on(model: type[BaseModel], document: Any) -> SchemaReport:
    return examine(document, json.loads(json.dumps(Binding("c", model, "json").shared_schema())))


def nested_form(rng: Random, depth: int) -> tuple[Any, Any]:
    if not depth:
        return rng.choice(FORMS)
    kind, value = nested_form(rng, depth - 1)
    other_kind, other_value = rng.choice(FORMS)
    pair = create_model("Pair", first=(kind, Field(alias="1st")), second=(other_kind, ...))
    return rng.choice(
        [
            (list[kind], [value]),
            (dict[str, kind], {"a": value}),
            (tuple[int, kind], [1, value]),
            (kind | None, value),
            (pair, {"1st": value, "second": other_value}),
        ]
    )


def test_schema_refuses_no_nested_form_that_the_model_accepts_but_still_checks_its_neighbours() -> None:
    for seed in range(60):
        kind, value = nested_form(Random(seed), seed % 3)
        model = create_model("Settings", value=(kind, ...), again=(kind, ...), port=(int, 80))
        document = {"value": value, "again": value}
        model.model_validate(document)
        report = report_on(model, document | {"port": "eighty", "prot": 1})
        assert (report.problems, report.unknown_fields) == (("port: should be an integer",), {"prot": "port"}), seed


def test_validator_of_one_variant_does_not_excuse_another() -> None:
    parsed = create_model("Parsed", __base__=Legacy, kind=(Literal["parsed"], ...))
    plain = create_model("Plain", kind=(Literal["plain"], ...), size=(int, 1))
    model = create_model("Settings", store=(parsed | plain, Field(discriminator="kind")))
    assert report_on(model, {"store": {"kind": "plain", "size": "big"}}).problems
    report = report_on(model, {"store": {"kind": "parsed", "size": "big"}})
    assert (report.problems, report.advice) == ((), ("store.size: should be an integer",))


class Shop(Legacy, extra="ignore"):
    size: int = 1
    port: int = 80
    methods: Methods = []
    password: SecretStr = SecretStr("")


@pytest.mark.asyncio
async def test_commands_store_what_a_validator_may_accept_and_refuse_typos(kv: Client, config: Kvctl) -> None:
    await store_schemas(kv, "c", Shop(), base=None)
    document = '{"methods": ["GET"], "capacity": 5, "passwd": "hunter22"}'
    output = await config("publish", "c", "--wait=0", stdin=document)
    assert "note: methods.0: should be get" in output
    assert "note: passwd: there is no such field; did you mean 'password'?" in output
    assert "warning" not in output
    assert "hunter22" not in await config("get", "c")

    assert "port: should be an integer" in await config("set", "c", "port=eighty", code=1)
    assert "did you mean 'port'?" in await config("set", "c", "prot=1", code=1)
    assert "so the processes decide" in await config("set", "c", "capacity=6", 'methods=["Get"]', "--dry-run")
    assert "may let capacity, passwd override this change" in await config("set", "c", "size=7", "--dry-run")


@pytest.mark.asyncio
async def test_commands_know_that_a_settings_model_reads_names_in_any_case(kv: Client, config: Kvctl) -> None:
    class Settings(BaseSettings, env_prefix="TEST_SHOP_"):
        checkout: bool = False
        pool: Coerced | None = None

    if not Settings.model_validate({"CHECKOUT": True}).checkout:
        pytest.skip("this version of pydantic-settings reads names only as they are declared")
    await store_schemas(kv, "c", Settings(), base=None)
    assert "warning" not in await config("publish", "c", "--wait=0", stdin='{"CHECKOUT": true, "POOL": {"name": "a"}}')
    assert (await ConfigStore(kv, "c").check('{"CHECKOUT": "maybe"}')).problems
    assert "removed CHECKOUT" in await config("unset", "c", "checkout", "--dry-run")

    output = await config("set", "c", "checkout=false", "--wait=0")
    assert "warning: checkout has no effect, because the field is stored as CHECKOUT" in output
    assert await config("get", "c", "checkout") == "true\n"
    assert "programs ignore checkout" in await config("get", "c", "--merged")
    assert "warning" not in await config("set", "c", "CHECKOUT=false", "POOL.name=b", "--wait=0")
    assert "did you mean 'name'?" in await config("set", "c", "POOL.nmae=b", code=1)


class Login(BaseModel):
    user: str = ""
    password: SecretStr = SecretStr("")


class Remote(BaseModel):
    login: Login = Login()


@pytest.mark.parametrize("other", [Coerced, Literal["auto", False]])
def test_misspelled_field_inside_one_variant_is_found_and_redacted(other: Any) -> None:
    binding = Binding("c", create_model("Settings", store=(Remote | other, ...)), "json")
    schema = binding.shared_schema()
    document = {"store": {"login": {"passwd": "hunter22"}}}
    assert examine(document, schema).unknown_fields == {"store.login.passwd": "password"}
    assert "hunter22" not in Redactor().with_schema(schema).render(json.dumps(document), "json")


def test_schema_reveals_nothing_about_the_keys_of_a_secret_mapping() -> None:
    def schema_with(key: str) -> Any:
        secret = Field({key: 1}, json_schema_extra={"writeOnly": True})
        model = create_model("Settings", pins=(dict[str, int], secret))
        return Binding("c", model, "json").shared_schema(model(pins={key: 1, key * 2: 2}))

    assert schema_with("1234") == schema_with("5678")


@pytest.mark.filterwarnings("ignore::pydantic.PydanticDeprecatedSince20")
def test_schema_only_advises_below_validators_in_the_style_of_pydantic_1() -> None:
    class Database(BaseModel):
        port: int

        @root_validator(pre=True)
        def parse(cls, data: dict[str, Any]) -> dict[str, Any]:  # noqa: N805
            return {"port": data["address"].partition(":")[2]}

    class Settings(BaseModel):
        db: Database
        hosts: list[str]
        pool: Annotated[Coerced, BeforeValidator(Coerced.model_validate_json)]

        @validator("hosts", pre=True)
        def split(cls, text: str) -> list[str]:  # noqa: N805
            return text.split(",")

    document = {"db": {"address": "db:5"}, "hosts": "a,b", "pool": '{"name": "a"}'}
    Settings.model_validate(document)
    report = report_on(Settings, document)
    assert (report.problems, report.unknown_fields) == ((), {})


def test_own_validator_of_pydantic_does_not_excuse_a_value() -> None:
    model = create_model("Settings", ports=(defaultdict[str, int], ...))
    assert report_on(model, {"ports": {"http": "eighty"}}).problems == ("ports.http: should be an integer",)
