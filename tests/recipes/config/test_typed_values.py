"""A value means the same to the application whether it is set through kvctl, the console or ``HotConfig.update()``."""

from __future__ import annotations

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network
from pathlib import PurePosixPath
from random import Random
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic
import pytest
import yaml

from recipes import Client, ConfigInvalidError, ConfigStore, Flag, HotConfig
from recipes.config.documents.document import format_of, write_document
from recipes.config.json_schema.editing import parse_value, path_of
from recipes.config.json_schema.schema import problems, rules_at
from recipes.config.model.binding import Binding, raw_of, to_plain
from tests.recipes.ctl.admin.commands import SECONDS, Kvctl, kvctl, schema_of

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

__all__ = ["kvctl"]

USER = UUID("550e8400-e29b-41d4-a716-446655440000")
TEXTS = ["no", "0123", "+49", "1.10", "null", "22:30", "2030-01-31", "a=b", "zoë: #1", '"q"', "[1]", " padded ", "~"]


class Settings(pydantic.BaseModel):
    count: int = 1
    ratio: float = 0.5
    is_on: bool = False
    name: str = ""
    price: Decimal = Decimal(1)
    timeout: timedelta = timedelta(seconds=1)
    day: date = date(2030, 1, 1)
    opens: time = time(9)
    deadline: datetime = datetime(2030, 1, 1, tzinfo=UTC)
    user: UUID = USER
    address: IPv4Address = IPv4Address("127.0.0.1")
    directory: PurePosixPath = PurePosixPath("/")
    level: Literal["1", "off", "high"] = "high"
    limit: int | None = 100
    note: str | None = None
    limits: dict[str, int] = {}


def draw(rng: Random) -> dict[str, object]:
    return {
        "count": rng.randrange(-(2**62), 2**62),
        "ratio": rng.choice([1e-7, 1e22, rng.uniform(-5, 5)]),
        "is_on": rng.random() < 0.5,
        "name": rng.choice(TEXTS),
        "price": Decimal(rng.randrange(10**22)).scaleb(-rng.randrange(1, 20)),
        "timeout": timedelta(seconds=rng.choice([30, 0.25, rng.randrange(10**6)])),
        "day": date.fromordinal(rng.randrange(700_000, 750_000)),
        "opens": time(rng.randrange(24), rng.randrange(60)),
        "deadline": datetime.fromtimestamp(rng.randrange(2**31), UTC),
        "user": UUID(int=rng.getrandbits(128)),
        "address": IPv4Address(rng.getrandbits(32)),
        "directory": PurePosixPath(rng.choice(TEXTS)),
        "level": rng.choice(["1", "off", "high"]),
        "limit": rng.randrange(100),
    }


def as_typed(value: object) -> str:
    """Return a value as an operator types it on a command line."""
    if isinstance(value, timedelta):
        return f"{value.total_seconds():g}"
    return json.dumps(value) if isinstance(value, bool) else str(value)


@pytest.mark.asyncio
@pytest.mark.parametrize("key", ["c.json", "c.yaml", "c.toml", "tree"])
async def test_config_values_keep_their_types_whether_set_by_cli_document_or_api(
    kv: Client, kvctl: Kvctl, key: str
) -> None:
    rng = Random(key)
    is_tree = key == "tree"
    store = ConfigStore(kv, key, tree=is_tree)

    async def through_kvctl(values: dict[str, object]) -> None:
        pairs = [f"{name}={as_typed(value)}" for name, value in values.items()]
        await kvctl("config", "set", key, *pairs, "--wait=0", *["--tree"] * is_tree)

    async def as_document(values: dict[str, object]) -> None:
        # The console's editor submits the whole document in this way.
        await store.publish(write_document(to_plain(values), format_of(key)))

    async with HotConfig(kv, key, model=Settings, default=Settings(), tree=is_tree) as config:
        await schema_of(kv, key)
        for edit in [through_kvctl, as_document, config.update] * 6:
            values = draw(rng)
            await edit(values)
            await config.wait_for(lambda settings, values=values: settings.count == values["count"], timeout=SECONDS)
            assert config.current == Settings(**values)


@pytest.mark.asyncio
async def test_config_set_rejects_null_in_toml(kv: Client, kvctl: Kvctl) -> None:
    await kv.put("c.toml", 'limit = 3\nnote = "x"\n')
    async with HotConfig(kv, "c.toml", model=Settings) as config:
        await schema_of(kv, "c.toml")
        assert "limit: this format cannot store null" in await kvctl("config", "set", "c.toml", "limit=null", code=1)
        await kvctl("config", "set", "c.toml", "note=null", "--wait=0")
        await config.wait_for(lambda settings: settings.note is None, timeout=SECONDS)
        assert config.current.limit == 3


@pytest.mark.asyncio
async def test_config_get_and_set_handle_keys_that_contain_dots(kv: Client, kvctl: Kvctl) -> None:
    await kv.put("c", '{"limits": {"api.example.com": 5}}')
    await kvctl("config", "set", "c", "limits.api.example.com=6", "--wait=0")
    assert (await kvctl("config", "get", "c", "limits.api.example.com")).strip() == "6"
    assert "the dots in 'new.example.com'" in await kvctl("config", "set", "c", "limits.new.example.com=1", code=128)
    with pytest.raises(ConfigInvalidError, match="the dots"):
        await ConfigStore(kv, "c").update({"limits.new.example.com": 1})
    async with HotConfig(kv, "c", model=Settings) as config:
        await config.update({"limits.new.example.com": 1})
        await config.wait_for(lambda settings: len(settings.limits) > 1, timeout=SECONDS)
        assert config.current.limits == {"api.example.com": 6, "new.example.com": 1}


def test_dotted_config_path_resolves_to_a_nested_field_before_a_key_that_contains_dots() -> None:
    plain = {"a": {"b": 1}, "a.b": 2, "x.y": {"z": 3}}
    assert path_of("a.b", plain, {}) == ("a", "b")
    assert path_of("x.y.new", plain, {}) == ("x.y", "new")


@pytest.mark.parametrize("fields", [{"timeout": "30"}, {"day": "31.1.2030"}, {"user": "7"}, {"address": "::1"}])
def test_stored_config_schema_rejects_a_malformed_string_without_needing_the_model(fields: dict[str, str]) -> None:
    (problem,) = problems(fields, Binding("c", Settings, "json").shared_schema())
    assert problem.startswith(f"{next(iter(fields))}: should be a")


@pytest.mark.parametrize(
    ("kind", "wrong", "right"),
    [
        (int, "1e3", "1_000"),
        (Decimal, "1,5", "1.5"),
        (Decimal | None, "$5", 5),
        (pydantic.HttpUrl, "localhost:8080", "HTTP://localhost:8080"),
        (pydantic.PostgresDsn, "mysql://db/shop", "postgresql://a:1,b:2/shop"),
        (pydantic.AwareDatetime, "2030-01-31T09:30", "2030-01-31T09:30+01:00"),
        (datetime, 20300131, 1896082200),
        (datetime, "2030", 0),
        (date, 20300131, "2030-01-31"),
        (timedelta, 10**20, 30),
        (UUID, 7, str(USER)),
        (IPv4Network, "10.0.0.1/8", "10.0.0.0/8"),
        (pydantic.IPvAnyAddress, "localhost", "::1"),
    ],
)
def test_stored_config_schema_rejects_malformed_numbers_urls_dates_and_addresses(
    kind: Any, wrong: Any, right: Any
) -> None:
    model = pydantic.create_model("Model", field=(kind, ...))
    schema = Binding("c", model, "json").shared_schema()
    (problem,) = problems({"field": wrong}, schema)
    assert problem.startswith("field: should be a")
    assert problems({"field": right}, schema) == []
    model.model_validate({"field": right})


def test_stored_config_schema_skips_format_checks_for_a_field_with_a_custom_parser() -> None:
    class Own(pydantic.BaseModel):
        timeout: Annotated[timedelta, pydantic.BeforeValidator(lambda text: 60 * int(text.removesuffix("m")))]

    assert problems({"timeout": "5m"}, Binding("c", Own, "json").shared_schema()) == []


class Flags(pydantic.BaseModel):
    beta: Flag = Flag()
    named: dict[str, Flag | None] = {}


@pytest.mark.parametrize("user", ["+4915550100", "0123", "0x1f", "1_000", "no", "1.10", "22:30", "2030-01-31", "7"])
def test_unquoted_user_ids_in_a_yaml_feature_flag_keep_their_spelling(user: str) -> None:
    flag = f"{{enabled: true, deny: [{user}]}}"
    assert yaml.safe_load(flag)["deny"] != [user]
    flags = Binding("c", Flags, "yaml").read(raw_of(f"beta: {flag}\nnamed: {{x: {flag}}}", "yaml"))
    assert flags.beta.deny == flags.named["x"].deny == (user,)


def test_config_value_parser_keeps_trailing_zeros_when_the_field_is_a_list_of_strings() -> None:
    rules = rules_at(Binding("c", Flags, "yaml").shared_schema(), ("beta", "allow"))
    assert parse_value("[1.10]", rules, None) == ["1.10"]
    assert parse_value("[1.10]", [{"type": "array", "items": {"type": "number"}}], None) == [1.1]


@pytest.mark.parametrize("listed", [str(USER), str(USER).upper(), USER.hex, f"{{{USER}}}", USER.urn])
def test_flag_allow_and_deny_lists_match_a_uuid_in_any_spelling(listed: str) -> None:
    for user in (USER, str(USER), str(USER).upper(), listed):
        assert Flag(True, 0, allow=[listed]).enabled_for(user)
        assert not Flag(True, allow=[USER], deny=[listed]).enabled_for(user)
