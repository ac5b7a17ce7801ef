"""A deprecated field works like any other, and only the application's own reads of it raise a warning."""

from __future__ import annotations

import asyncio
import secrets
import warnings

import pytest
from pydantic import BaseModel, Field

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
