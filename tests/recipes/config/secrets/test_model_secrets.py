"""The logged error of a callback has no secrets."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from enum import Enum
from functools import reduce
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import pytest
from pydantic import (
    BaseModel,
    BeforeValidator,
    Field,
    HttpUrl,
    Secret,
    SecretBytes,
    SecretStr,
    TypeAdapter,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic.dataclasses import dataclass
from pydantic_settings import BaseSettings, SettingsConfigDict

from recipes import Client, HotConfig
from recipes.config.model.binding import Binding
from recipes.config.reading.loader import Loader
from recipes.config.secrets.model_secrets import secrets_in
from tests.support.waiting import eventually

pytestmark = pytest.mark.one_server_suffices

# Each secret contains this text. The source of the callbacks below must not, because tracebacks show source lines.
MARK = "plum"


class Database(BaseModel):
    url: SecretStr = SecretStr("postgresql://shop:plum-cake@db/shop")
    pin: str = Field("plum-pin", alias="PIN-CODE", json_schema_extra={"writeOnly": True})


class Settings(BaseSettings):
    model_config = SettingsConfigDict(env_prefix="SCRUBBED_")

    size: int = 1
    token: SecretStr = SecretStr("")
    password: str = Field("plum-first", json_schema_extra={"writeOnly": True})
    salt: SecretBytes = SecretBytes(b"plum-salt")
    private_key: SecretStr = SecretStr("BEGIN KEY\nplum-line\nEND KEY")
    cache_url: str = "redis://:plum-jam@cache"
    databases: list[Database] = [Database()]


def caused_by(cause: Exception) -> Exception:
    error = RuntimeError("cannot connect")
    error.__cause__ = cause
    return error


ERRORS: dict[str, Callable[[Settings], Exception]] = {
    "environment": lambda new: ValueError(new.token.get_secret_value()),
    "write_only": lambda new: ValueError(new.password),
    "alias": lambda new: ValueError(new.databases[0].pin),
    "bytes": lambda new: ValueError(new.salt.get_secret_value()),
    "password_of_a_secret_url": lambda new: ValueError(new.databases[0].url.get_secret_value()[18:27]),
    "plain_url": lambda new: ValueError(new.cache_url),
    "cause": lambda new: caused_by(KeyError(new.private_key.get_secret_value())),
    "group": lambda new: ExceptionGroup("failed", [ValueError(new.private_key.get_secret_value())]),
}


def failures(caplog: pytest.LogCaptureFixture) -> list[Any]:
    return [record for record in caplog.records if record.getMessage().endswith("apply failed")]


async def log_failure(kv: Client, create: Callable[[Settings], Exception]) -> None:
    def apply(old: None, new: Settings) -> None:
        raise create(new)

    await kv.put("c", {"size": 2})
    settings = HotConfig(kv, "c", model=Settings)
    settings.on_change(apply, initial=True)
    await settings.open()
    await settings.close()


@pytest.mark.parametrize("create", ERRORS.values(), ids=ERRORS)
@pytest.mark.asyncio
async def test_error_is_logged_with_its_traceback_but_without_secrets(
    kv: Client, create: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCRUBBED_TOKEN", "plum-token")
    await log_failure(kv, create)
    (record,) = failures(caplog)
    assert MARK not in repr(record.exc_info)
    assert "in apply" in caplog.text
    assert "<secret>" in caplog.text
    assert MARK not in caplog.text


@pytest.mark.asyncio
async def test_error_without_a_secret_keeps_its_exception_for_log_handlers(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    error = ValueError("the pool is full")
    await log_failure(kv, lambda new: error)
    assert [record.exc_info[1] for record in failures(caplog)] == [error]


@pytest.mark.asyncio
async def test_secret_that_a_failing_callback_last_applied_stays_hidden(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    def apply(old: str, new: str) -> None:
        raise ValueError(f"cannot change {old} to {new}")

    async with HotConfig(kv, "c", model=Settings, default=Settings()) as settings:
        settings.on_change("password")(apply)
        for count in (1, 2):
            await kv.put("c", {"password": f"plum-{count}"})
            await eventually(lambda count=count: len(failures(caplog)) == count)
    assert MARK not in caplog.text


def test_secrets_are_found_in_a_set_and_in_a_value_that_contains_itself() -> None:
    value: dict[str, object] = {"keys": {SecretStr("abc")}}
    value["self"] = value
    assert list(secrets_in(value, ())) == ["abc"]


class Login(NamedTuple):
    user: str
    password: SecretStr


@pytest.mark.parametrize(
    ("kind", "stored", "secret"),
    [
        (Secret[HttpUrl], "https://example.com/hooks/k9Qz", "https://example.com/hooks/k9Qz"),
        (Secret[UUID], str(UUID(int=7)), str(UUID(int=7))),
        (Login, ["shop", "hunter2"], "hunter2"),
        (deque[SecretStr], ["hunter2"], "hunter2"),
    ],
)
def test_secret_is_found_in_the_other_types_of_pydantic(kind, stored, secret):
    assert list(secrets_in(TypeAdapter(kind).validate_python(stored), ())) == [secret]


class Tier(Enum):
    GOLD = "k9Qz-gold"


class Credentials:
    def __init__(self, password: str) -> None:
        self.password = password

    def __str__(self) -> str:
        raise AssertionError("a method of the application was called")


class Session(BaseModel):
    _token: SecretStr = SecretStr("k9Qz-private")


@pytest.mark.parametrize(
    ("value", "secret"),
    [
        (Secret(Tier.GOLD), "k9Qz-gold"),
        (Secret(Credentials("hunter2")), "hunter2"),
        ({SecretStr("hunter2"): "ada"}, "hunter2"),
        (Session(), "k9Qz-private"),
        (reduce(lambda inner, _: [inner], range(2000), SecretStr("hunter2")), "hunter2"),
    ],
    ids=["enum", "own class", "key", "private attribute", "deeply nested"],
)
def test_secret_is_found_wherever_it_is(value: object, secret: str) -> None:
    assert list(secrets_in(value, ())) == [secret]


def reason_of(model: type, document: bytes) -> str:
    return Loader(Binding("c", model, "json"), (), None).load([{b"": document}]).error.reason


@pytest.mark.parametrize("source", ["variable", "nested", "marked", "file", "default", "placeholder"])
def test_rejection_quotes_no_secret_from_outside_the_document(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, source: str
) -> None:
    for name in ("T_VARIABLE", "T_NESTED", "T_MARKED", "T_PLACEHOLDER"):
        monkeypatch.setenv(name, f"s3cret-{name}")
    (tmp_path / "t_file").write_text("s3cret-file")

    class Inner(BaseSettings, env_prefix="T_"):
        nested: Secret[str]

    class Quoting(BaseSettings, env_prefix="T_", secrets_dir=tmp_path):
        size: int = 1
        variable: SecretStr
        inner: Inner = Field(default_factory=Inner)
        marked: str = Field(json_schema_extra={"writeOnly": True})
        file: str
        default: SecretStr = SecretStr("s3cret-default")
        expanded: Annotated[SecretStr, BeforeValidator(os.path.expandvars)]

        @model_validator(mode="after")
        def check(self) -> Any:
            value = {**vars(self), "nested": self.inner.nested, "placeholder": self.expanded}[source]
            if self.size > 1:
                raise ValueError(f"{value if isinstance(value, str) else value.get_secret_value()} is too small")
            return self

    reason = reason_of(Quoting, b'{"expanded": "$T_PLACEHOLDER", "size": 2}')
    assert reason == "document: Value error, <secret> is too small"


@pytest.mark.parametrize("kind", [ValueError, AssertionError, TypeError, ConnectionError])
@pytest.mark.parametrize("size", [2, 3], ids=["field validator", "model validator"])
def test_rejection_at_the_start_quotes_no_secret_from_a_factory(kind: type[Exception], size: int) -> None:
    class Quoting(BaseModel):
        password: SecretStr = Field(default_factory=lambda: SecretStr("s3cret"))
        size: int

        @field_validator("size")
        @classmethod
        def check_field(cls, size: int, info: ValidationInfo) -> int:
            if size == 2:
                raise kind(f"{info.data['password'].get_secret_value()} is too small")
            return size

        @model_validator(mode="after")
        def check_model(self) -> Any:
            raise kind(f"{self.password.get_secret_value()} is too small")

    assert reason_of(Quoting, b'{"size": %d}' % size).endswith("<secret> is too small")


def test_rejection_quotes_no_secret_from_the_factory_of_a_dataclass() -> None:
    @dataclass
    class Quoting:
        password: SecretStr = Field(default_factory=lambda: SecretStr("s3cret"))

        def __post_init__(self) -> None:
            raise ValueError(f"{self.password.get_secret_value()} is wrong")

    assert reason_of(Quoting, b"{}") == "document: Value error, <secret> is wrong"


@pytest.mark.parametrize("source", ["default", "variable"])
def test_rejection_quotes_no_secret_whose_placeholder_is_outside_the_document(
    source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("T_DEFAULT", "s3cret")
    if source == "variable":
        monkeypatch.setenv("T_PASSWORD", "$T_OTHER")
        monkeypatch.setenv("T_OTHER", "hunter2")

    class Quoting(BaseSettings):
        model_config = SettingsConfigDict(env_prefix="T_")
        password: Annotated[SecretStr, BeforeValidator(os.path.expandvars)] = "$T_DEFAULT"

        @model_validator(mode="after")
        def check(self) -> Any:
            raise ValueError(f"{self.password.get_secret_value()} is wrong")

    assert reason_of(Quoting, b"{}") == "document: Value error, <secret> is wrong"
