"""A pydantic-settings class that never sees the document is reported, and no other is."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pydantic import Field, SecretStr, StrictInt, create_model
from pydantic_settings import BaseSettings, SecretsSettingsSource

from recipes import Client, sync
from recipes.config.internals import reader_record, service_config
from recipes.config.json_schema.bases import Base
from recipes.config.model.binding import Binding, raw_of
from recipes.config.reading.loader import LoadedConfig, Loader
from recipes.config.reporting.reports import ReloadProblems
from recipes.config.secrets.settings_sources import (
    as_directories,
    create_without_files,
    from_files,
    own_directories,
    strings_skip_sources,
)
from tests.recipes.config.commands import config
from tests.recipes.config.network import problems_of
from tests.recipes.ctl.admin.commands import Kvctl
from tests.support.config_readers import readers_of
from tests.support.processes import refusing_port
from tests.support.waiting import eventually

__all__ = ["config"]

Sources = Callable[[Any, Any], tuple[Any, ...]]


def with_sources(sources: Sources) -> Any:
    class Shop(BaseSettings, env_prefix="SHOP_"):
        checkout: bool = True
        page_size: int = Field(10, alias="pageSize")

        @classmethod
        def settings_customise_sources(cls, settings_cls: Any, init_settings: Any, env_settings: Any, **_: Any) -> Any:
            return sources(init_settings, env_settings)

    return Shop


def unread(model: Any, own: Any, base: Any = None) -> list[str]:
    raws = [{} if one is None else {b"": json.dumps(one).encode()} for one in (base, own)]
    loaded = Loader(Binding("c", model, "json"), [Base("base", "json")], None).load(raws)
    assert isinstance(loaded, LoadedConfig)
    reports = [loaded.unread] if base is None else loaded.omissions
    return [name for one in filter(None, reports) for name in one.partition(" cannot take effect")[0].split(", ")]


@pytest.mark.asyncio
@pytest.mark.one_server_suffices
async def test_process_is_not_current_while_it_never_sees_a_stored_field(
    kv: Client, config: Kvctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def has_state(state: str, reason: str = "") -> bool:
        return [(one.state, one.rejection) for one in await readers_of(settings.store)] == [(state, reason)]

    monkeypatch.setattr("recipes.config.reader_record.DELAY_SECONDS_MIN", 0.001)
    model = with_sources(lambda init, env: (env,))
    await kv.put("common", {"pageSize": 5})
    async with service_config("shop", kv, "c", model, {"base": "common"}) as settings:
        record = reader_record(settings, "shop", None)
        await eventually(lambda: has_state("current"))
        assert problems_of(kv) == []

        await settings.store.update({"checkout": False})
        reason = "checkout cannot take effect, because the sources of Shop omit init_settings"
        await eventually(lambda: has_state("failed", reason))
        assert problems_of(kv) == [("config_not_applied", "configuration c")]

        await config("unset", "c", "checkout", "--wait=0")
        await eventually(lambda: has_state("current"))
        assert problems_of(kv) == []
        await record.close()


def test_problem_of_an_unread_field_is_inherited_by_a_forked_child_and_ends_with_its_configuration() -> None:
    client = Client(f"127.0.0.1:{refusing_port()}")
    problems = ReloadProblems(client, logging.getLogger("recipes.config"), "c", is_tree=False)
    problems.report_unread("checkout cannot take effect")
    client._problems.after_fork()
    assert problems_of(client) == [("config_not_applied", "configuration c")]
    problems.discard()
    assert problems_of(client) == []


def test_nested_class_is_reported_only_if_a_document_has_values_for_it() -> None:
    shop = with_sources(lambda init, env: (env,))
    model = create_model("Outer", size=(int, 1), shop=(shop, Field(default_factory=shop)), others=(list[shop], []))
    assert unread(model, {"size": 2}) == unread(model, {"shop": {}}) == []
    assert unread(model, {}, base={"shop": {"checkout": False}}) == ["shop.checkout"]
    assert unread(model, {"others": [{}, {"checkout": False}]}) == ["others.1.checkout"]


@pytest.mark.parametrize(
    "sources",
    [
        lambda init, env: (init, env),
        lambda init, env: (lambda: {"checkout": True, "page_size": 1, "pageSize": 1}, init),
        lambda init, env: (lambda: {name: str(value).upper() for name, value in init().items()},),
        lambda init, env: (lambda: {"checkout": init()["checkout"]},),
        lambda init, env: (lambda: {"checkout": {False: "off", True: "on"}[init()["checkout"]]},),
    ],
    ids=["first", "overridden", "converted", "filtered", "raises for other values"],
)
def test_class_that_reads_its_arguments_is_not_reported(sources: Sources) -> None:
    class Tolerant(with_sources(sources), extra="ignore"):
        pass

    assert unread(Tolerant, {"checkout": False}) == []


def test_class_is_asked_for_its_sources_only_once_besides_the_validations() -> None:
    calls = []

    def sources(init: Any, env: Any) -> tuple[Any, ...]:
        calls.append(init)
        return (env,)

    model = with_sources(sources)
    for size in range(3):
        assert unread(model, {"checkout": False, "pageSize": size}) == ["checkout", "pageSize"]
    assert len(calls) == 3 + 1


@pytest.mark.one_server_suffices
@pytest.mark.parametrize("has_default", [False, True])
def test_blocking_configuration_builds_no_source_on_an_event_loop(
    endpoint: str, namespace: str, tmp_path: Any, has_default: bool
) -> None:
    loops = set()

    def sources(init: Any, env: Any) -> tuple[Any, ...]:
        loops.add(asyncio._get_running_loop())
        return init, env

    class Shop(with_sources(sources), secrets_dir=tmp_path):
        pass

    with sync.Client(endpoint, namespace=namespace) as kv:
        kv.put("c", {})
        with sync.HotConfig(kv, "c", model=Shop, default=Shop() if has_default else None) as settings:
            settings.update(checkout=False)
    assert loops == {None}


needs_old_pydantic = pytest.mark.skipif(not strings_skip_sources(), reason="this pydantic always runs the sources")


class Server(BaseSettings, env_prefix="SERVER_"):
    workers: int
    port: int = 80


class StrictServer(Server, strict=True):
    pass


class ServerWithStrictField(Server):
    workers: StrictInt


def read_tree(model: type[Server]) -> Server:
    return Binding("c", model, None).read(raw_of('{"workers": 2}', None))


def test_tree_reads_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    class ServerWithToken(Server):
        # SecretStr is a special case, because parts of pydantic's own schema for it are strict.
        token: SecretStr = SecretStr("")

    monkeypatch.setenv("SERVER_PORT", "8080")
    assert read_tree(ServerWithToken).port == 8080


@needs_old_pydantic
@pytest.mark.parametrize("model", [StrictServer, ServerWithStrictField])
def test_strict_field_accepts_the_text_of_a_tree(model: type[Server]) -> None:
    assert read_tree(model).workers == 2


@needs_old_pydantic
def test_tree_ignores_an_invalid_environment_with_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("SERVER_PORT", "not a number")
    assert read_tree(Server).port == 80
    assert "ignores the environment" in caplog.text


@pytest.mark.parametrize(
    ("option", "directories"),
    [(None, []), ("", []), ("run", ["run"]), (Path("run"), [Path("run")]), (("run", "etc"), ["run", "etc"])],
)
def test_secrets_dir_may_be_one_directory_several_or_none(option: Any, directories: list[Any]) -> None:
    assert as_directories(option) == directories


@pytest.mark.parametrize("content", [b"\xff", b"{"], ids=["not text", "not JSON"])
def test_broken_file_is_named_and_the_other_files_are_read(tmp_path: Path, content: bytes) -> None:
    class Shop(BaseSettings, secrets_dir=tmp_path):
        limits: dict[str, int] = {}
        shop_token: str = ""

    (tmp_path / "limits").write_bytes(content)
    (tmp_path / "shop_token").write_text("s3cret")
    assert from_files(Shop) == ({"shop_token": "s3cret"}, {"limits"})


def test_values_of_other_sources_are_not_attributed_to_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Shop(BaseSettings, secrets_dir=tmp_path, env_prefix="shop_"):
        region: str = ""
        token: str = ""

    monkeypatch.setenv("SHOP_REGION", "eu")
    (tmp_path / "shop_token").write_text("s3cret")
    assert from_files(Shop) == ({"token": "s3cret"}, set())


def test_class_with_its_own_source_of_files_can_be_given_other_contents(tmp_path: Path) -> None:
    class Shop(BaseSettings):
        shop_token: str = ""
        page_size: int = 10

        @classmethod
        def settings_customise_sources(cls, settings_cls: Any, init_settings: Any, **_: Any) -> Any:
            return init_settings, SecretsSettingsSource(settings_cls, tmp_path)

    (tmp_path / "shop_token").write_text("half written")
    assert own_directories(Shop) == [tmp_path]
    assert create_without_files(Shop, {"page_size": 5}, {"shop_token": "kept"}) == Shop(shop_token="kept", page_size=5)
