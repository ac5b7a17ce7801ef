"""A text that a caller passes back from its settings is not stored, and an equal one that it has chosen is."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any, Literal

import pytest
from pydantic import AfterValidator, AnyUrl, BaseModel
from pydantic_settings import BaseSettings

from recipes import Client, ConfigInvalidError, HotConfig

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

ENVIRONMENT = {
    "SHOP_TOKEN": "token-s3cret",
    "SHOP_HEADERS__AUTHORIZATION": "Bearer s3cret",
    "SHOP_DB__PASSWORD": "db-s3cret",
    "SHOP_DB__URL": "postgresql://shop:s3cret@db/shop",
    "MAIL_KEY": "mail-s3cret",
    "SPARE_KEY": "spare-s3cret",
    "STAGE": "production",
}


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)


class Database(BaseModel):
    port: int = 5432
    password: str = ""
    url: AnyUrl | None = None


class Shop(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__"):
    size: int = 1
    token: str = ""
    headers: dict[str, str] = {}
    db: Database = Database()


class Provider(BaseModel):
    name: str = ""
    key: Annotated[str, AfterValidator(os.path.expandvars)] = ""


class Mail(BaseModel):
    main: Provider = Provider()
    providers: list[Provider] = []
    labels: dict[str, str] = {}


async def stored(kv: Client) -> Any:
    return (await kv.get("c")).json()


@pytest.mark.parametrize("state", ["stored", "default", "reloaded since"])
@pytest.mark.parametrize(
    ("changes", "document"),
    [
        (lambda now: {"headers": {**now.headers, "language": "en"}}, {"headers": {"language": "en"}}),
        (lambda now: {"db": {**now.db.model_dump(), "port": 1}}, {"db": {"port": 1}}),
        (lambda now: {"db": now.db.model_dump(exclude_unset=True)}, {}),
        (lambda now: {**now.model_dump(), "size": 2}, {"size": 2, "db": {"port": 5432}}),
    ],
    ids=["mapping", "dump of a group", "nothing else", "whole dump"],
)
async def test_update_leaves_out_the_texts_of_the_environment(
    kv: Client, state: str, changes: Any, document: Any
) -> None:
    if state != "default":
        await kv.put("c", {})
    async with HotConfig(kv, "c", model=Shop, default=Shop()) as settings:
        copy = settings.current
        if state == "reloaded since":
            await settings.update(size=5)
            await settings.wait_for(lambda now: now.size == 5)
            document = {"size": 5, **document}
        await settings.update(changes(copy))
    assert await stored(kv) == document


async def test_update_stores_chosen_values_that_the_environment_has_too(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Choices(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__"):
        size: int = 1
        region: str = "europe"
        modes: dict[str, Literal["readonly"]] = {}
        texts: dict[str, str] = {}
        ports: dict[str, int] = {}

    wanted = {
        "modes": {"db": "readonly"},
        "texts": {"word": "gold", "letter": "a", "default": "europe"},
        "ports": {"web": 80},
    }
    for field, entries in wanted.items():
        for name, value in entries.items():
            monkeypatch.setenv(f"SHOP_{field}__{name}".upper(), str(value))
    await kv.put("c", {})
    async with HotConfig(kv, "c", model=Choices, default=Choices(region="europe")) as settings:
        await settings.update(wanted)
    assert await stored(kv) == wanted


async def test_text_under_its_own_name_is_stored_on_purpose(kv: Client) -> None:
    async with HotConfig(kv, "c", model=Shop, default=Shop()) as settings:
        await settings.update({"db.password": settings.current.db.password}, token=settings.current.token)
    assert await stored(kv) == {"db": {"password": "db-s3cret"}, "token": "token-s3cret"}


async def test_update_that_names_every_field_stores_a_chosen_text_that_the_environment_has_too(kv: Client) -> None:
    async with HotConfig(kv, "c", model=Shop, default=Shop()) as settings:
        await settings.update(size=2, token="token-s3cret", headers={}, db={"port": 1})
    assert (await stored(kv))["token"] == "token-s3cret"


async def test_store_refuses_a_dump_with_the_text_of_a_secret_file(kv: Client, tmp_path: Path) -> None:
    class Keys(BaseSettings, secrets_dir=tmp_path):
        api_key: str

    (tmp_path / "api_key").write_text("file-s3cret")
    async with HotConfig(kv, "c", model=Keys, default=Keys()) as settings:
        with pytest.raises(ConfigInvalidError, match="clear text in api_key"):
            await settings.store.publish(settings.current.model_dump())
        await settings.store.update({"api_key": settings.current.api_key})
    assert await stored(kv) == {"api_key": "file-s3cret"}


def dumps(settings: HotConfig[Mail], name: str) -> list[dict[str, object]]:
    return [{**one.model_dump(), "name": name} for one in settings.current.providers]


LEAKS = {
    "list of a base": lambda s: s.update(providers=[*s.current.providers, Provider()]),
    "new object": lambda s: s.update(providers=[*s.current.providers, Provider(key="${MAIL_KEY}")]),
    "another variable": lambda s: s.update(providers=[Provider(name="spare", key="${SPARE_KEY}")]),
    "dumps": lambda s: s.update(providers=dumps(s, "eu") + dumps(s, "us")),
    "object through the store": lambda s: s.store.publish(s.current),
    "dump through the store": lambda s: s.store.publish(s.current.model_dump()),
}


@pytest.mark.parametrize("write", LEAKS)
async def test_write_of_an_expanded_placeholder_is_refused(kv: Client, write: str) -> None:
    await kv.put("common" if "base" in write else "c", {"providers": [{"name": "main", "key": "${MAIL_KEY}"}]})
    async with HotConfig(kv, "c", model=Mail, base="common") as settings:
        with pytest.raises(ConfigInvalidError, match=r"clear text in providers\.\d\.key"):
            await LEAKS[write](settings)
        await settings.update(providers=[{"name": "spare", "key": "${SPARE_KEY}"}])
    assert not any(b"s3cret" in item.value for item in await kv.range("", prefix=True))


async def test_dump_of_a_group_keeps_its_placeholder_after_a_reload(kv: Client) -> None:
    await kv.put("c", {"main": {"key": "Bearer ${MAIL_KEY}"}})
    async with HotConfig(kv, "c", model=Mail) as settings:
        dump = settings.current.main.model_dump()
        await settings.store.update({"labels.a": "b"})
        await settings.wait_for(lambda now: bool(now.labels))
        await settings.update(main={**dump, "name": "eu"})
    assert (await stored(kv))["main"] == {"key": "Bearer ${MAIL_KEY}", "name": "eu"}


async def test_chosen_words_are_stored_beside_and_in_place_of_a_placeholder(kv: Client) -> None:
    await kv.put("c", {"main": {"key": "${STAGE}"}})
    async with HotConfig(kv, "c", model=Mail) as settings:
        await settings.publish(settings.current.model_copy(update={"labels": {"key": "production"}}))
        await settings.update(main={"key": "production"})
    document = await stored(kv)
    assert (document["main"], document["labels"]) == ({"key": "production"}, {"key": "production"})


async def test_stored_word_that_names_a_variable_is_no_placeholder(kv: Client) -> None:
    class Site(BaseModel):
        roles: list[str] = []
        lower: Annotated[str, AfterValidator(str.lower)] = ""
        stages: list[str] = ["production"]

    await kv.put("c", {"roles": ["STAGE"], "lower": "STAGE"})
    async with HotConfig(kv, "c", model=Site) as settings:
        await settings.update(stages=[*settings.current.stages, "test"])
    assert (await stored(kv))["stages"] == ["production", "test"]
