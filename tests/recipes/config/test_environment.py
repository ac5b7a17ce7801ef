"""A pydantic-settings model: the precedence of its sources, and that none of them reaches the store."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr
from pydantic_settings import BaseSettings, SettingsConfigDict

from recipes import Client, ConfigInvalidError, HotConfig
from tests.recipes.ctl.admin.commands import SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


class Database(BaseModel):
    host: str = "default"
    password: SecretStr = SecretStr("default")


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A model in which each field is named after the strongest source that sets it."""
    for name in ("file", "environment", "base", "own"):
        (tmp_path / f"shop_{name}").write_text("local-file")
    for name in ("ENVIRONMENT", "BASE", "OWN", "DB__PASSWORD"):
        monkeypatch.setenv(f"SHOP_{name}", "local-environment")

    class Settings(BaseSettings):
        model_config = SettingsConfigDict(env_prefix="SHOP_", env_nested_delimiter="__", secrets_dir=tmp_path)

        default: str = "default"
        file: str
        environment: str
        base: str = "default"
        own: str = "default"
        db: Database = Database()

    return Settings


async def test_stored_documents_override_the_environment_which_overrides_secret_files(kv: Client, model: Any) -> None:
    await kv.put("common", {"base": "base", "own": "base", "of_another_service": 1})
    await kv.put("c", {"own": "own", "db": {"host": "own"}})
    async with HotConfig(kv, "c", model=model, base="common") as config:
        assert dict(config.current) == {
            "default": "default",
            "file": "local-file",
            "environment": "local-environment",
            "base": "base",
            "own": "own",
            "db": Database(host="own", password=SecretStr("local-environment")),
        }


@pytest.mark.parametrize("base", [None, "common"])
async def test_no_write_stores_a_value_from_the_environment_or_a_secret_file(
    kv: Client, model: Any, base: str | None
) -> None:
    async with HotConfig(kv, "c", model=model, default=model(), base=base) as config:
        await eventually(config.store.schema)
        await config.update({"db.host": "default"})
        await config.update({"db.host": "a"})
        now = await config.wait_for(lambda now: now.db.host == "a", timeout=SECONDS)
        await config.publish(now.model_copy(update={"default": "b"}))
        await config.stage(now, percent=50)
        await config.store.publish(now)
    assert [item.key for item in await kv.range("c", prefix=True) if b"local-" in item.value] == []


class Tariffs(BaseSettings):
    model_config = SettingsConfigDict(env_prefix="TARIFFS_")

    feed_token: SecretStr


class StoredTariffs(BaseModel):
    feed_token: SecretStr


@pytest.mark.parametrize(
    ("kind", "document", "names_environment"),
    [(Tariffs, "{}", True), (Tariffs, "{", False), (Tariffs, None, False), (StoredTariffs, "{}", False)],
)
async def test_start_error_names_the_environment_if_that_may_be_the_cause(
    kv: Client, kind: Any, document: str | None, names_environment: bool
) -> None:
    if document is not None:
        await kv.put("c", document)
    with pytest.raises(ConfigInvalidError) as caught:
        await HotConfig(kv, "c", model=kind).open()
    advice = " ".join(getattr(caught.value, "__notes__", ()))
    assert ("environment" in advice) is names_environment
    assert ("Correct version" in advice) is (document is not None)


async def test_setting_the_missing_variable_ends_the_start_error(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await kv.put("c", "{}")
    settings = HotConfig(kv, "c", model=Tariffs)
    with pytest.raises(ConfigInvalidError, match="feed_token"):
        await settings.open()
    monkeypatch.setenv("TARIFFS_FEED_TOKEN", "token")
    async with settings:
        assert settings.current.feed_token.get_secret_value() == "token"
