"""``kvctl config`` does not let its redacted output overwrite the real secrets."""

from __future__ import annotations

import pytest
from pydantic import BaseModel, SecretStr

from recipes import Client
from tests.recipes.config.commands import config, store_schemas
from tests.recipes.ctl.admin.commands import Kvctl

__all__ = ["config"]

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


class Login(BaseModel):
    password: SecretStr = SecretStr("")


class Settings(BaseModel):
    db: Login = Login()
    replicas: list[Login] = []
    text: str = ""


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (["publish", "c", "-"], "db.password"),
        (["stage", "c", "-", "--percent=50"], "db.password"),
        (["set", "c", "db.password=<secret>"], "db.password"),
        (["set", "common", "db.password=<secret>"], "db.password"),
        (["set", "c", 'replicas=[{"password": "<secret, changed>"}]'], "replicas.0.password"),
        (["set", "c", "text=postgres://app:<secret>@db"], "text"),
    ],
)
async def test_placeholder_is_refused_unless_unchecked(
    kv: Client, config: Kvctl, command: list[str], name: str
) -> None:
    await store_schemas(kv, "c", Settings())
    document = '{"db": {"password": "<secret>"}}'

    async def is_stored() -> bool:
        return any(b"<secret" in item.value for item in await kv.range("c", prefix=True))

    assert f"would replace the secret in {name}:" in await config(*command, stdin=document, code=1)
    assert not await is_stored()
    await config(*command, "--unchecked", "--wait=0s", stdin=document)
    assert await is_stored()


async def test_placeholder_in_a_public_or_an_unnamed_field_blocks_nothing(kv: Client, config: Kvctl) -> None:
    await store_schemas(kv, "c", Settings())
    await kv.put("c", {"db": {"password": "<secret>"}})
    await config("set", "c", "text=<secret>", "--wait=0s")
    assert (await kv.get("c")).json()["text"] == "<secret>"
