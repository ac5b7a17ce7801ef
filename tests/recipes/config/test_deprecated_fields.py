"""A deprecated field works like any other, and only the application's own reads of it raise a warning."""

from __future__ import annotations

import asyncio
import secrets
import warnings
from string import Template
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, Field, Json, computed_field, field_validator

from recipes import Client, Flag, HotConfig

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

SECONDS = 60


class Database(BaseModel, frozen=True):
    host: str = Field(deprecated=True)
    port: int = 1


class Settings(BaseModel):
    size: int = 1
    servers: list[str] = Field(default=[], deprecated="use hosts")
    db: Database = Field(default=Database(host="main"), deprecated=True)
    salt: str = Field(default_factory=secrets.token_hex, deprecated=True)
    cart: Flag = Field(default=Flag(), deprecated=True)


@pytest.mark.parametrize(("key", "base"), [("c", None), ("c.yaml", "common")])
async def test_deprecated_fields_are_read_and_written_without_a_warning(kv: Client, key: str, base: str | None) -> None:
    await kv.put("common", '{"size": 2}')
    changes: asyncio.Queue[list[str]] = asyncio.Queue()
    # The library catches exceptions from the model, so a warning that was turned into an error could go unnoticed.
    with warnings.catch_warnings(record=True, action="always", category=DeprecationWarning) as caught:
        settings = HotConfig(kv, key, model=Settings, base=base, default=Settings())
        settings.on_change("servers")(lambda old, new: changes.put(new))
        async with asyncio.timeout(SECONDS), settings:
            salt = vars(settings.current)["salt"]
            await settings.update({"servers": ["a"], "db.port": 2, "cart.enabled": True})
            assert await changes.get() == ["a"]
            await settings.publish(settings.current.model_copy(update={"servers": ["b"]}))
            assert await changes.get() == ["b"]
            current = settings.current
    assert [f"{one.filename}:{one.lineno}" for one in caught] == []
    with pytest.deprecated_call():
        assert (current.db, current.cart, current.salt) == (Database(host="main", port=2), Flag(enabled=True), salt)


class Pool(BaseModel):
    size: int = 1

    @computed_field(deprecated="use size")  # type: ignore[prop-decorator]
    @property
    def workers(self) -> int:
        return self.size


class Pools(BaseModel):
    main: Pool = Pool()
    spare: list[Pool] = [Pool(size=2)]
    labels: dict[Any, Any] = {}

    @field_validator("main", mode="before")
    @classmethod
    def accept_old_name(cls, group: Any) -> Any:
        return {"size": group["count"]} if "count" in group else group


@pytest.mark.parametrize(
    ("document", "base"),
    [("{}", "{}"), ("labels: {404: missing}", "{}"), ("main: {size: 3}", '{"main": {"count": 2}}')],
    ids=["default", "number key", "unknown field in the base"],
)
async def test_deprecated_computed_field_is_not_read_at_the_start(kv: Client, document: str, base: str) -> None:
    await kv.put("common", base)
    await kv.put("c.yaml", document)
    with warnings.catch_warnings(record=True, action="always", category=DeprecationWarning) as caught:
        async with asyncio.timeout(SECONDS), HotConfig(kv, "c.yaml", model=Pools, base="common") as settings:
            assert settings.current.spare == [Pool(size=2)]
    assert [str(one.message) for one in caught] == []


class Letters(BaseModel):
    greetings: Json[list[Annotated[str, AfterValidator(Template)]]]
    labels: dict[Any, Any] = {}


async def test_model_without_deprecated_fields_need_not_support_a_round_trip(kv: Client) -> None:
    await kv.put("c.yaml", """{greetings: '["Dear $name"]', labels: {404: missing}}""")
    async with asyncio.timeout(SECONDS), HotConfig(kv, "c.yaml", model=Letters) as settings:
        assert isinstance(settings.current.greetings[0], Template)
