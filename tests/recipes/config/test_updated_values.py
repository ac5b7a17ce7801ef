"""What ``update`` stores for a whole mapping beside a base, for infinity, and for a misspelled name."""

from __future__ import annotations

import math
from datetime import timedelta
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr, model_validator

from recipes import Client, ConfigInvalidError, ConfigStore, Flag, HotConfig
from tests.recipes.config.commands import store_schemas
from tests.recipes.config.writer import Writer


class Limits(BaseModel):
    seats: int = 1
    rate: float = math.inf


class Plan(BaseModel):
    name: str = ""

    @model_validator(mode="before")
    @classmethod
    def from_name(cls, value: Any) -> Any:
        return {"name": value} if isinstance(value, str) else value


class Settings(BaseModel):
    tokens: dict[str, str] = {}
    secrets: dict[str, SecretStr] = {}
    numbers: dict[str, float] = {}
    delays: dict[str, timedelta] = {}
    lists: dict[str, list[int]] = {}
    nested: dict[str, dict[str, int | bool]] = {}
    tenants: dict[str, Limits] = {}
    flags: dict[str, Flag] = {}
    plans: dict[str, Plan] = {}
    limit: float = math.inf
    optional: float | None = 1


@pytest.mark.parametrize(
    ("field", "inherited", "new"),
    [
        ("tokens", "old", "new"),
        ("secrets", "old", "new"),
        ("numbers", 1, 2),
        ("delays", 30, 60),
        ("lists", [1], [2]),
        ("nested", {"a": 1, "b": True}, {"a": 1}),
        ("tenants", {"seats": 2}, {"seats": 3}),
        ("flags", {"enabled": True}, {"enabled": True}),
    ],
)
def test_whole_mapping_leaves_out_the_entries_of_a_base(field: str, inherited: Any, new: Any) -> None:
    writer = Writer({}, Settings, base={field: {"base": inherited}})
    assert writer.update({field: {**getattr(writer.current, field), "own": new}}) == {field: {"own": new}}


def test_stored_and_changed_entries_stay_beside_a_base() -> None:
    writer = Writer({"numbers": {"stored": 1}}, Settings, base={"numbers": {"stored": 1, "changed": 1, "same": 1}})
    assert writer.update({"numbers": {"stored": 1, "changed": 2, "same": 1}}) == {
        "numbers": {"stored": 1, "changed": 2}
    }


@pytest.mark.asyncio
@pytest.mark.parametrize(("key", "tree"), [("c", False), ("c.yaml", False), ("c.toml", False), ("c", True)])
async def test_infinity_is_stored(kv: Client, key: str, tree: bool) -> None:
    async with HotConfig(kv, key, model=Settings, default=Settings(), tree=tree) as settings:
        await settings.update(limit=5)
        await settings.store.update({"numbers.low": -math.inf})
        await settings.update(limit=math.inf, optional=math.inf)
        assert settings.current == Settings(optional=math.inf, numbers={"low": -math.inf})


def test_nan_is_refused() -> None:
    with pytest.raises(ConfigInvalidError, match="limit: Input should be a valid number"):
        Writer({}, Settings).update({"limit": math.nan})


@pytest.mark.asyncio
async def test_infinity_in_a_default_does_not_block_writes_of_json(kv: Client) -> None:
    default = Settings(optional=math.inf, numbers={"high": math.inf})
    async with HotConfig(kv, "c", model=Settings, default=default) as settings:
        await settings.update({"numbers.low": 1})
        await settings.publish(settings.current.model_copy(update={"limit": -math.inf}))
        assert settings.current == Settings(optional=math.inf, numbers={"high": math.inf, "low": 1}, limit=-math.inf)


@pytest.mark.asyncio
async def test_infinity_as_text_gives_standard_json(kv: Client) -> None:
    async with HotConfig(kv, "c", model=Settings, default=Settings()) as settings:
        await settings.update(optional="inf")
        assert settings.current.optional == math.inf
    assert (await kv.get("c")).json() == {"optional": "inf"}


@pytest.mark.asyncio
async def test_json_leaves_an_infinite_default_out(kv: Client) -> None:
    await kv.put("c", {"limit": 5})
    async with HotConfig(kv, "c", model=Settings) as settings:
        await settings.publish(Settings(limit=math.inf))
        await settings.update(tenants={"a": Limits(seats=2, rate=math.inf)})
    assert (await kv.get("c")).json() == {"tenants": {"a": {"seats": 2}}}


@pytest.mark.asyncio
async def test_misspelled_field_of_a_new_entry_is_named(kv: Client, store: ConfigStore) -> None:
    await store_schemas(kv, "c", Settings(), base=None)
    for writer in (store, HotConfig(kv, "c", model=Settings, default=Settings())):
        with pytest.raises(ConfigInvalidError, match=r"acme\.seets: there is no such field; did you mean 'seats'"):
            await writer.update({"tenants.acme.seets": 50})


@pytest.mark.parametrize(
    ("changes", "stored"),
    [
        ({"tenants.a.com.seats": 2}, {"tenants": {"a.com": {"seats": 2}}}),
        ({"tenants.a.com": {"seats": 2}}, {"tenants": {"a.com": {"seats": 2}}}),
        ({"tenants.a.com": Limits(seats=2)}, {"tenants": {"a.com": {"seats": 2}}}),
        ({"plans.a.com": "pro"}, {"plans": {"a.com": "pro"}}),
    ],
)
def test_name_of_a_new_entry_may_have_dots(changes: dict[str, Any], stored: Any) -> None:
    assert Writer({}, Settings).update(changes) == stored
