"""A change of a secret file reaches the settings without a restart, and a bad file holds up nothing else."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any

import pydantic_settings
import pytest
from pydantic import AliasChoices, BaseModel, Field, SecretStr, create_model, model_validator
from pydantic_settings import BaseSettings, SecretsSettingsSource

from recipes import Client, HotConfig
from recipes.config.reading import rotation
from recipes.config.secrets import secret_files
from tests.recipes.config.network import problems_of
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

NOT_APPLIED = [("config_not_applied", "configuration c")]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(rotation, "POLL_SECONDS", 0.02)
    folder = tmp_path / "secrets"
    folder.mkdir()
    (folder / "api_key").write_text("first-s3cret")
    (folder / "token").write_text("first-token")
    return folder


@pytest.fixture
def model(folder: Path) -> Any:
    class Settings(BaseSettings, secrets_dir=folder):
        refunds: bool = True
        api_key: Annotated[SecretStr, Field(min_length=8)] = SecretStr("changeme")
        token: SecretStr | None = None

    return Settings


async def wait_for_secret(settings: HotConfig[Any], name: str, text: str) -> None:
    await settings.wait_for(lambda now: getattr(now, name) == SecretStr(text), timeout=SECONDS_MAX)


@pytest.mark.parametrize("is_stored", [False, True])
async def test_swapped_link_runs_the_callback_and_reaches_neither_the_store_nor_the_cache(
    kv: Client, model: Any, folder: Path, tmp_path: Path, is_stored: bool
) -> None:
    def mount(name: str, key: str) -> None:
        (folder / name).mkdir()
        (folder / name / "api_key").write_text(key + "\n")
        (folder / "..next").symlink_to(name)
        os.replace(folder / "..next", folder / "..data")

    mount("..1", "first-s3cret")
    (folder / "api_key").unlink()
    (folder / "api_key").symlink_to("..data/api_key")
    if is_stored:
        await kv.put("c", {"refunds": False})
    keys = []
    settings = HotConfig(kv, "c", model=model, default=model(refunds=False), cache=tmp_path / "cache")
    settings.on_change("api_key")(lambda old, new: keys.append(new.get_secret_value()))
    async with settings:
        mount("..2", "second-s3cret")
        await eventually(lambda: keys)
        assert (keys, settings.current.refunds, problems_of(kv)) == (["second-s3cret"], False, [])
    assert "s3cret" not in (tmp_path / "cache").read_text()
    assert not any(b"s3cret" in item.value for item in await kv.range("", prefix=True))


ACCIDENTS = {
    "missing": Path.unlink,
    "empty": lambda path: path.write_text("\n"),
    "invalid": lambda path: path.write_text("s3cret"),
    "unreadable": lambda path: path.write_bytes(b"s3cret\xff"),
}


@pytest.mark.parametrize("accident", ACCIDENTS)
@pytest.mark.parametrize(("key", "tree"), [("c", False), ("c", True), ("c.yaml", False)])
async def test_bad_file_keeps_its_secret_and_does_not_hold_up_a_kill_switch(
    kv: Client, model: Any, folder: Path, caplog: pytest.LogCaptureFixture, accident: str, key: str, tree: bool
) -> None:
    async with HotConfig(kv, key, model=model, default=model(), tree=tree) as settings:
        ACCIDENTS[accident](folder / "api_key")
        await settings.wait_refused(timeout=SECONDS_MAX)
        await settings.update(refunds=False)
        await settings.wait_for(lambda now: not now.refunds, timeout=SECONDS_MAX)
        assert settings.current.api_key == SecretStr("first-s3cret")
        assert (problems_of(kv), settings.refused) == ([("config_not_applied", f"configuration {key}")], 1)

        (folder / "api_key").write_text("second-s3cret")
        await wait_for_secret(settings, "api_key", "second-s3cret")
        assert (problems_of(kv), settings.last_error) == ([], None)
    assert "s3cret" not in caplog.text
    assert not any(b"s3cret" in item.value for item in await kv.range("", prefix=True))


@pytest.mark.parametrize("accident", ACCIDENTS)
async def test_bad_file_does_not_hold_up_another_file(kv: Client, model: Any, folder: Path, accident: str) -> None:
    async with HotConfig(kv, "c", model=model, default=model()) as settings:
        ACCIDENTS[accident](folder / "api_key")
        (folder / "token").write_text("second-token")
        await wait_for_secret(settings, "token", "second-token")
        assert (settings.current.api_key, problems_of(kv)) == (SecretStr("first-s3cret"), NOT_APPLIED)


async def test_change_of_the_document_does_not_pick_up_a_half_written_file(
    kv: Client, model: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rotation, "POLL_SECONDS", SECONDS_MAX)
    async with HotConfig(kv, "c", model=model, default=model()) as settings:
        (folder / "token").write_text("sec")
        await kv.put("c", {"refunds": False})
        await settings.wait_for(lambda now: not now.refunds, timeout=SECONDS_MAX)
        assert settings.current.token == SecretStr("first-token")


async def test_file_that_is_written_during_a_check_is_not_used_half_written_beside_an_unreadable_one(
    kv: Client, model: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_during_a_write(kind: Any) -> Any:
        monkeypatch.setattr(secret_files, "from_files", from_files)
        (folder / "token").write_text("sec")
        found = from_files(kind)
        (folder / "token").write_text("second-token")
        return found

    from_files = secret_files.from_files
    tokens = []
    settings = HotConfig(kv, "c", model=model, default=model())
    settings.on_change("token")(lambda old, new: tokens.append(new.get_secret_value()))
    async with settings:
        ACCIDENTS["unreadable"](folder / "api_key")
        await settings.wait_refused(timeout=SECONDS_MAX)
        monkeypatch.setattr(secret_files, "from_files", read_during_a_write)
        await eventually(lambda: "second-token" in tokens)
    assert tokens == ["second-token"]


async def test_files_that_are_valid_only_together_change_together(kv: Client, model: Any, folder: Path) -> None:
    class Pair(model):
        @model_validator(mode="after")
        def check(self) -> Any:
            assert self.api_key.get_secret_value()[:5] == self.token.get_secret_value()[:5], "they do not match"
            return self

    async with HotConfig(kv, "c", model=Pair, default=Pair()) as settings:
        (folder / "api_key").write_text("second-s3cret")
        assert "they do not match" in (await settings.wait_refused(timeout=SECONDS_MAX)).reason
        (folder / "token").write_text("second-token")
        await wait_for_secret(settings, "token", "second-token")
        assert (settings.current.api_key, problems_of(kv)) == (SecretStr("second-s3cret"), [])


async def test_stored_value_overrides_a_kept_secret_under_any_name_and_ends_the_problem(
    kv: Client, folder: Path
) -> None:
    class Renamed(BaseSettings, secrets_dir=folder):
        key: SecretStr = Field(validation_alias=AliasChoices("api_key", "key"))

    await kv.put("c", {})
    async with HotConfig(kv, "c", model=Renamed) as settings:
        (folder / "api_key").unlink()
        await settings.wait_refused(timeout=SECONDS_MAX)
        await kv.put("c", {"key": "stored"})
        await wait_for_secret(settings, "key", "stored")
        assert problems_of(kv) == []


async def test_nested_class_rotates_and_keeps_its_secret(kv: Client, model: Any, folder: Path) -> None:
    class Outer(BaseSettings):
        size: int = 1
        payments: model = Field(default_factory=model)

    await kv.put("c", {})
    async with HotConfig(kv, "c", model=Outer) as settings:
        (folder / "api_key").write_text("second-s3cret")
        await settings.wait_for(lambda now: now.payments.api_key == SecretStr("second-s3cret"), timeout=SECONDS_MAX)
        (folder / "api_key").unlink()
        await settings.wait_refused(timeout=SECONDS_MAX)
        await settings.update(size=2)
        now = await settings.wait_for(lambda now: now.size == 2, timeout=SECONDS_MAX)
        assert now.payments.api_key == SecretStr("second-s3cret")
    assert (await kv.get("c")).json() == {"size": 2}


async def test_rotation_leaves_the_secret_that_the_program_has_passed(kv: Client, model: Any, folder: Path) -> None:
    async with HotConfig(kv, "c", model=model, default=model(api_key="of-the-program")) as settings:
        (folder / "api_key").write_text("second-s3cret")
        (folder / "token").write_text("second-token")
        await wait_for_secret(settings, "token", "second-token")
        assert settings.current.api_key == SecretStr("of-the-program")


@pytest.mark.parametrize("accident", ["missing", "empty"])
async def test_file_in_a_subdirectory_rotates_and_keeps_its_secret(kv: Client, folder: Path, accident: str) -> None:
    source = getattr(pydantic_settings, "NestedSecretsSettingsSource", None)
    if source is None:
        pytest.skip("this version of pydantic-settings reads no subdirectories")

    class Nested(BaseSettings, secrets_dir=folder):
        refunds: bool = True
        db: dict[str, SecretStr]

        @classmethod
        def settings_customise_sources(cls, settings_cls: type, **sources: Any) -> Any:
            return sources["init_settings"], source(sources["file_secret_settings"], secrets_nested_subdir=True)

    rotated = {"user": SecretStr("shop"), "password": SecretStr("second-s3cret")}
    (folder / "db").mkdir()
    (folder / "db" / "user").write_text("shop")
    (folder / "db" / "password").write_text("first-s3cret")
    async with HotConfig(kv, "c", model=Nested, default=Nested()) as settings:
        (folder / "db" / "password").write_text("second-s3cret")
        await settings.wait_for(lambda now: now.db == rotated, timeout=SECONDS_MAX)
        ACCIDENTS[accident](folder / "db" / "password")
        assert "missing or empty" in (await settings.wait_refused(timeout=SECONDS_MAX)).reason
        await kv.put("c", {"refunds": False})
        assert (await settings.wait_for(lambda now: not now.refunds, timeout=SECONDS_MAX)).db == rotated


async def test_entry_of_a_json_file_can_be_removed(kv: Client, folder: Path) -> None:
    class Tenants(BaseSettings, secrets_dir=folder):
        keys: dict[str, SecretStr]

    (folder / "keys").write_text('{"ada": "first-s3cret", "bob": "second-s3cret"}')
    async with HotConfig(kv, "c", model=Tenants, default=Tenants()) as settings:
        (folder / "keys").write_text('{"ada": "first-s3cret"}')
        await settings.wait_for(lambda now: list(now.keys) == ["ada"], timeout=SECONDS_MAX)


@pytest.mark.parametrize("accident", ["missing", "empty", "invalid"])
@pytest.mark.parametrize("group", ["own factory", "without init_settings"])
async def test_bad_file_of_any_nested_class_does_not_hold_up_a_kill_switch(
    kv: Client, model: Any, folder: Path, group: str, accident: str
) -> None:
    class OnlyFiles(model):
        @classmethod
        def settings_customise_sources(cls, settings_cls: type, **sources: Any) -> Any:
            return (sources["file_secret_settings"],)

    class Outer(BaseModel):
        is_open: bool = True
        payments: model | OnlyFiles = Field(
            default_factory=(lambda: model(refunds=False)) if group == "own factory" else OnlyFiles
        )

    await kv.put("c", {})
    async with HotConfig(kv, "c", model=Outer) as settings:
        (folder / "api_key").write_text("second-s3cret")
        kept = await settings.wait_for(
            lambda now: now.payments.api_key == SecretStr("second-s3cret"), timeout=SECONDS_MAX
        )
        ACCIDENTS[accident](folder / "api_key")
        await settings.wait_refused(timeout=SECONDS_MAX)
        for is_open in (False, True):
            await kv.put("c", {"is_open": is_open})
            now = await settings.wait_for(lambda now, wanted=is_open: now.is_open == wanted, timeout=SECONDS_MAX)
            assert (now.payments, problems_of(kv)) == (kept.payments, NOT_APPLIED)
        await settings.update(is_open=False)
    assert (await kv.get("c")).json() == {"is_open": False}


def with_own_source(folder: Path, order: str) -> Any:
    class Settings(BaseSettings):
        refunds: bool = True
        api_key: SecretStr
        token: SecretStr | None = None
        peers: list[SecretStr] = Field([], alias="Allowed")

        @classmethod
        def settings_customise_sources(cls, settings_cls: Any, init_settings: Any, **_: Any) -> Any:
            sources = {"init": init_settings, "files": SecretsSettingsSource(settings_cls, secrets_dir=folder)}
            return tuple(sources[name] for name in order.split())

    return Settings


@pytest.mark.parametrize("accident", ["missing", "empty", "unreadable"])
@pytest.mark.parametrize(("order", "is_stored"), [("init files", False), ("init files", True), ("files init", True)])
async def test_files_of_a_source_that_the_class_builds_rotate_and_keep_their_secrets(
    kv: Client, folder: Path, accident: str, order: str, is_stored: bool
) -> None:
    model = with_own_source(folder, order)
    if is_stored:
        await kv.put("c", {})
    async with HotConfig(kv, "c", model=model, default=None if is_stored else model()) as settings:
        (folder / "api_key").write_text("second-s3cret")
        await wait_for_secret(settings, "api_key", "second-s3cret")

        ACCIDENTS[accident](folder / "api_key")
        (folder / "token").write_text("second-token")
        await wait_for_secret(settings, "token", "second-token")
        await settings.update(refunds=False)
        await settings.wait_for(lambda now: not now.refunds, timeout=SECONDS_MAX)
        assert (type(settings.current), settings.current.api_key) == (model, SecretStr("second-s3cret"))
        assert problems_of(kv) == NOT_APPLIED
    assert (await kv.get("c")).json() == {"refunds": False}


@pytest.mark.parametrize("order", ["", "init files", "files"], ids=["secrets_dir", "own source", "no init_settings"])
async def test_malformed_file_is_named_and_holds_up_no_other(kv: Client, folder: Path, order: str) -> None:
    class Standard(BaseSettings, secrets_dir=folder):
        token: SecretStr
        peers: list[SecretStr] = Field([], alias="Allowed")

    (folder / "allowed").write_text('["first-peer"]')
    inner = with_own_source(folder, order) if order else Standard
    model = create_model("Outer", size=(int, 1), keys=(inner, Field(default_factory=inner)))
    await kv.put("c", {"size": 2})
    async with HotConfig(kv, "c", model=model) as settings:
        (folder / "allowed").write_text("[first-peer, second-peer]")
        error = await settings.wait_refused(timeout=SECONDS_MAX)
        assert error.reason == "the file of peers cannot be read or parsed"
        (folder / "token").write_text("second-token")
        now = await settings.wait_for(lambda now: now.keys.token == SecretStr("second-token"), timeout=SECONDS_MAX)
        assert (now.size, now.keys.peers, settings.refused) == (2, [SecretStr("first-peer")], 1)


def replace_with_a_file(folder: Path) -> None:
    folder.rename(folder.with_name("moved"))
    folder.touch()


async def test_source_that_fails_as_a_whole_keeps_all_its_secrets(kv: Client, model: Any, folder: Path) -> None:
    async with HotConfig(kv, "c", model=model, default=model()) as settings:
        replace_with_a_file(folder)
        await eventually(lambda: "the files of Settings cannot be read or parsed" in str(settings.last_error))
        assert settings.last_error.reason == "the files of Settings cannot be read or parsed"
        assert settings.current.token == SecretStr("first-token")


async def test_secret_of_the_same_length_rotates_where_ctime_is_the_time_of_creation(
    kv: Client, model: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stat_as_on_windows(path: Any, **options: Any) -> os.stat_result:
        found = stat(path, **options)
        return os.stat_result(found, {"st_mtime_ns": found.st_mtime_ns, "st_ctime_ns": 0})

    stat = os.stat
    os.utime(folder / "token", (1, 1))
    monkeypatch.setattr(
        "recipes.config.secrets.secret_files.os", SimpleNamespace(**vars(os) | {"stat": stat_as_on_windows})
    )
    async with HotConfig(kv, "c", model=model, default=model()) as settings:
        (folder / "token").write_text("other-token")
        await wait_for_secret(settings, "token", "other-token")
