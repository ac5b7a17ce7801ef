"""A write that stores one of the process's own secrets warns once, and no other write does."""

from __future__ import annotations

import asyncio
import logging
import os
from pathlib import Path
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, BeforeValidator, Field, Secret, SecretBytes, SecretStr, model_validator
from pydantic_settings import BaseSettings

from kvserver.errors import Code
from recipes import Client, ConfigConflictError, ConfigStore, HotConfig, OutcomeUnknownError
from recipes.config.writing import secret_check
from tests.recipes.config.commands import config
from tests.recipes.tools.ctl.admin.test_admin import SECONDS, Kvctl

__all__ = ["config"]

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    (tmp_path / "api_key").write_text("old-s3cret")
    return tmp_path / "api_key"


def rotate(key_file: Path) -> None:
    key_file.write_text("new-s3cret")


def settings_class(key_file: Path, kind: Any = SecretStr) -> Any:
    class Settings(BaseSettings, secrets_dir=key_file.parent):
        greeting: str = "Hello"
        api_key: kind
        previous: SecretStr | None = None

    return Settings


@pytest.fixture
def model(key_file: Path) -> Any:
    return settings_class(key_file)


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    assert "s3cret" not in caplog.text
    return [message for message in caplog.messages if "in clear text" in message]


def changed(settings: HotConfig[Any], **fields: object) -> Any:
    return settings.current.model_copy(update=fields)


async def stored(kv: Client) -> Any:
    item = await kv.get("c")
    assert item is not None
    return item.json()


@pytest.mark.parametrize("kind", [SecretStr, SecretBytes, Secret[str]])
@pytest.mark.parametrize("write", ["publish", "first publish", "first update"])
async def test_write_after_a_rotation_warns_and_unset_repairs_it(
    kv: Client, config: Kvctl, key_file: Path, caplog: pytest.LogCaptureFixture, write: str, kind: Any
) -> None:
    model = settings_class(key_file, kind)
    if write == "publish":
        await kv.put("c", {})
    async with HotConfig(kv, "c", model=model, default=model()) as settings:
        rotate(key_file)
        if write == "first update":
            await settings.update(greeting="Hi")
        else:
            await settings.publish(changed(settings, greeting="Hi"))
        (warning,) = warnings_in(caplog)
        assert "this write stored a secret of this process in clear text in api_key, " in warning
        assert "`kvctl config unset`" in warning
        assert await stored(kv) == {"greeting": "Hi", "api_key": "old-s3cret"}

        await config("unset", "c", "api_key", "--wait=0")
        await settings.wait_for(lambda now: now.api_key == model().api_key, timeout=SECONDS)
    assert await stored(kv) == {"greeting": "Hi"}


async def test_write_to_a_tree_warns(kv: Client, model: Any, key_file: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with HotConfig(kv, "c", model=model, default=model(), tree=True) as settings:
        await settings.update(greeting="Hi")
        await settings.wait_for(lambda now: now.greeting == "Hi", timeout=SECONDS)
        rotate(key_file)
        await settings.publish(changed(settings, greeting="Welcome"))
    assert len(warnings_in(caplog)) == 1


async def test_write_before_the_start_warns(
    kv: Client, model: Any, key_file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    default = model()
    rotate(key_file)
    await HotConfig(kv, "c", model=model, default=default).publish(default)
    assert len(warnings_in(caplog)) == 1


async def test_stage_after_a_rotation_warns_and_abort_repairs_it(
    kv: Client, model: Any, key_file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await kv.put("c", {})
    async with HotConfig(kv, "c", model=model, labels={"zone": "a"}) as settings:
        rotate(key_file)
        await settings.stage(changed(settings, greeting="Hi"), labels={"zone": "a"})
        (warning,) = warnings_in(caplog)
        assert "abort the rollout" in warning
        await settings.wait_for(lambda now: now.greeting == "Hi", timeout=SECONDS)
        await settings.store.abort()
        await settings.wait_for(lambda now: now.api_key.get_secret_value() == "new-s3cret", timeout=SECONDS)


async def test_expanded_placeholder_warns_and_can_be_set_again(
    kv: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Mail(BaseModel):
        keys: dict[str, Annotated[SecretStr, BeforeValidator(os.path.expandvars)]]

    monkeypatch.setenv("MAIL_KEY", "s3cret")
    await kv.put("c", {"keys": {"main": "$MAIL_KEY"}})
    async with HotConfig(kv, "c", model=Mail) as settings:
        await settings.update({"keys.spare": settings.current.keys["main"]})
        await settings.update({"keys.spare": "$MAIL_KEY"})
    (warning,) = warnings_in(caplog)
    assert "in keys.spare, " in warning
    assert await stored(kv) == {"keys": {"main": "$MAIL_KEY", "spare": "$MAIL_KEY"}}


@pytest.mark.parametrize("exists", [False, True])
async def test_secret_that_is_passed_as_a_str_is_stored_without_a_warning(
    kv: Client, model: Any, caplog: pytest.LogCaptureFixture, exists: bool
) -> None:
    if exists:
        await kv.put("c", {})
    async with HotConfig(kv, "c", model=model, default=model()) as settings:
        await settings.update(api_key=settings.current.api_key.get_secret_value())
    assert await stored(kv) == {"api_key": "old-s3cret"}
    assert warnings_in(caplog) == []


async def test_update_warns_once_despite_a_canary_and_a_retry(
    kv: Client, model: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await kv.put("c", {})
    await ConfigStore(kv, "c").stage({}, labels={"zone": "none"})
    async with HotConfig(kv, "c", model=model) as settings:

        async def commit_after_another_client(*arguments: Any) -> int | None:
            monkeypatch.undo()
            await kv.put("c", {"greeting": "Hi"})
            return await settings.store._commit(*arguments)

        monkeypatch.setattr(settings.store, "_commit", commit_after_another_client)
        await settings.update(previous=settings.current.api_key)
    assert await stored(kv) == {"greeting": "Hi", "previous": "old-s3cret"}
    assert len(warnings_in(caplog)) == 1


async def test_search_for_secrets_ends_in_a_value_that_contains_itself() -> None:
    value: list[object] = [SecretStr("s3cret")]
    value.append({"parent": value})
    assert secret_check._secrets(value) == {"s3cret"}


async def test_refused_write_does_not_warn(kv: Client, model: Any, caplog: pytest.LogCaptureFixture) -> None:
    await kv.put("c", {})
    async with HotConfig(kv, "c", model=model) as settings:
        with pytest.raises(ConfigConflictError):
            await settings.publish(changed(settings, previous=settings.current.api_key), expect_version=0)
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("error", [OutcomeUnknownError(Code.UNAVAILABLE, "lost"), asyncio.CancelledError()])
async def test_write_with_an_unknown_outcome_warns(
    kv: Client, model: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error: Any
) -> None:
    async def commit(*arguments: object) -> int:
        raise error

    await kv.put("c", {})
    async with HotConfig(kv, "c", model=model) as settings:
        monkeypatch.setattr(settings.store, "_commit", commit)
        with pytest.raises(type(error)):
            await settings.update(previous=settings.current.api_key)
    (warning,) = warnings_in(caplog)
    assert "may have stored" in warning


async def test_ordinary_field_that_equals_a_secret_is_not_reported(
    kv: Client, model: Any, caplog: pytest.LogCaptureFixture
) -> None:
    await kv.put("c", {})
    async with HotConfig(kv, "c", model=model) as settings:
        await settings.publish(changed(settings, greeting="old-s3cret"))
    assert await stored(kv) == {"greeting": "old-s3cret"}
    assert warnings_in(caplog) == []


class Tokens(BaseModel):
    tokens: Annotated[list[SecretStr], BeforeValidator(lambda text: text.split(",") if isinstance(text, str) else text)]


@pytest.mark.parametrize("source", ["c", "base", "default"])
async def test_secret_from_a_document_or_the_default_is_not_reported(
    kv: Client, caplog: pytest.LogCaptureFixture, source: str
) -> None:
    if source != "default":
        await kv.put(source, {"tokens": "aa,bb"})
    default = Tokens(tokens=["aa", "bb"] if source == "default" else [])
    async with HotConfig(kv, "c", model=Tokens, base="base", default=default) as settings:
        await settings.update(tokens=[*settings.current.tokens, SecretStr("cc")])
    assert await stored(kv) == {"tokens": ["aa", "bb", "cc"]}
    assert warnings_in(caplog) == []


async def test_model_with_a_reference_cycle_is_checked(
    kv: Client, key_file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Route(BaseModel):
        parent: Any = Field(None, exclude=True, repr=False)

    class Linked(settings_class(key_file)):
        routes: list[Route]

        @model_validator(mode="after")
        def link(self) -> Any:
            for route in self.routes:
                route.parent = self
            return self

    await kv.put("c", {"routes": [{}]})
    async with HotConfig(kv, "c", model=Linked) as settings:
        await settings.update(previous=settings.current.api_key)
    assert len(warnings_in(caplog)) == 1


async def test_failure_of_the_check_does_not_fail_the_write(
    kv: Client, model: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(secret: SecretStr) -> None:
        raise ValueError(secret.get_secret_value())

    caplog.set_level(logging.INFO, "recipes")
    monkeypatch.setattr(secret_check, "to_plain", fail)
    await kv.put("c", {})
    async with HotConfig(kv, "c", model=model) as settings:
        await settings.update(previous=settings.current.api_key)
    assert await stored(kv) == {"previous": "old-s3cret"}
    assert "secrets were not checked: ValueError" in caplog.text
    assert warnings_in(caplog) == []


async def test_secret_in_an_excluded_field_is_not_one_that_a_write_stores() -> None:
    class Login(BaseModel):
        password: SecretStr
        master_key: SecretStr = Field(exclude=True)

    assert secret_check._secrets(Login(password="stored", master_key="never stored")) == {"stored"}
