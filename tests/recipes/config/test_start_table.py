"""What a process starts on: the table in the manual's section "What a process starts on", and its advice."""

from __future__ import annotations

import asyncio
import itertools
import re
import shlex
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from pydantic import BaseModel, Field

from recipes import Client, ClientError, ConfigInvalidError, ConfigStore, HotConfig, Service
from recipes.config import reader_record
from recipes.config.internals import reader_record as start_reader_record
from recipes.config.internals import service_config
from recipes.testing import FaultProxy
from tests.docs.guides.reader import sections
from tests.recipes.config.commands import config
from tests.recipes.config.network import Network
from tests.recipes.config.pool import Pool
from tests.recipes.ctl.admin.commands import Kvctl
from tests.support.config_readers import readers_of
from tests.support.waiting import SECONDS_MAX, eventually
from tests.tools.pages import REFERENCE

__all__ = ["config"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

DEFAULT, EARLIER, ACTIVE = 4, 5, 50

CONDITIONS = {
    "store": ["reachable", "unreachable"],
    "document": ["never stored", "valid", "invalid", "invalid, after a valid version"],
    "running processes": ["none", "use it", "rejected it"],
    "cache file": ["yes", "no"],
    "`default=`": ["yes", "no"],
}


class Lenient(BaseModel):
    size: int = DEFAULT


class Strict(BaseModel):
    size: int = Field(DEFAULT, le=10)


def manual_rows() -> list[list[str]]:
    text = sections(REFERENCE / "config.md")["config#what-a-process-starts-on"]
    header, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in re.findall(r"(?m)^\|.*", text))
    assert header[:-1] == list(CONDITIONS)
    return rows


def is_possible(store: str, document: str, running: str, cache: str, default: str) -> bool:
    """A process rejects only an invalid document, and needs something to run on until a document is stored."""
    if running == "rejected it" and not document.startswith("invalid"):
        return False
    needs_default = document in ("never stored", "invalid") and (running == "rejected it" or cache == "yes")
    return default == "yes" or not (needs_default or (document == "never stored" and running != "none"))


SITUATIONS = [one for one in itertools.product(*CONDITIONS.values()) if is_possible(*one)]


@pytest_asyncio.fixture
async def stack(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncExitStack]:
    monkeypatch.setattr(reader_record, "DELAY_SECONDS_MIN", 0.001)
    async with AsyncExitStack() as stack:
        yield stack


async def run_process(stack: AsyncExitStack, kv: Client, model: Any, service: str = "shop", **options: Any) -> Any:
    settings = await stack.enter_async_context(service_config(service, kv, "c", model, {"default": model(), **options}))
    stack.push_async_callback(start_reader_record(settings, service, None).close)
    return settings


async def wait_for_states(kv: Client, *states: str) -> None:
    async def has_states() -> bool:
        return sorted(one.state for one in await readers_of(ConfigStore(kv, "c"))) == sorted(states)

    await eventually(has_states)


@pytest.mark.parametrize("situation", SITUATIONS, ids=" / ".join)
async def test_start_follows_the_table_in_the_manual(
    kv: Client, network: Network, stack: AsyncExitStack, tmp_path: Path, situation: tuple[str, ...]
) -> None:
    reachability, document, running, cache, default = situation
    (outcome,) = [row[-1] for row in manual_rows() if all(map(_matches, row[:-1], situation))]
    options = {"default": Strict() if default == "yes" else None, "cache": tmp_path / "c" if cache == "yes" else None}
    store = ConfigStore(kv, "c")

    # The cache file is from the process's last run, which ended before the active version was stored.
    cached = DEFAULT
    if document.endswith("valid version") or document == "valid":
        cached = EARLIER
        await store.publish({"size": EARLIER})
    if cache == "yes":
        async with HotConfig(kv, "c", model=Strict, **options):
            pass
    if running != "none":
        await run_process(stack, kv, Strict if running == "rejected it" else Lenient)
    if document != "never stored":
        await store.publish({"size": 7 if document == "valid" else ACTIVE})
    if running != "none":
        await wait_for_states(kv, "rejected" if running == "rejected it" else "current")

    network.is_cut = reachability == "unreachable"
    starting = service_config("shop", network.client, "c", Strict, options)
    if "fails" in outcome:
        with pytest.raises(ClientError if network.is_cut else ConfigInvalidError, match=r"\bc\b"):
            await starting.open()
        return
    sizes = {
        "the default": DEFAULT,
        "the document": 7,
        "the last valid version": EARLIER,
        "the cached version": cached,
    }
    async with starting:
        assert starting.current.size == sizes[outcome]


def _matches(cell: str, value: str) -> bool:
    return cell == "any" or value in cell.split(" or ")


async def test_rejection_by_another_service_does_not_let_a_new_release_start(kv: Client, stack: AsyncExitStack) -> None:
    await run_process(stack, kv, Lenient)
    await run_process(stack, kv, Strict, "mailer")
    await ConfigStore(kv, "c").publish({"size": ACTIVE})
    await wait_for_states(kv, "current", "rejected")
    with pytest.raises(ConfigInvalidError):
        await run_process(stack, kv, Strict)
    assert (await run_process(stack, kv, Strict, "mailer")).current.size == DEFAULT


async def test_rejection_of_an_earlier_direct_put_does_not_let_a_new_release_start(kv: Client) -> None:
    async with HotConfig(kv, "c", model=Lenient, default=Lenient()) as running:
        await kv.put("c", "{")
        await eventually(running.store.refusals)
        await kv.delete("c")
        await kv.put("c", {"size": ACTIVE})
    with pytest.raises(ConfigInvalidError):
        await HotConfig(kv, "c", model=Strict, default=Strict()).open()


async def test_cache_file_remembers_a_rejection_that_the_store_does_not(kv: Client, tmp_path: Path) -> None:
    settings = HotConfig(kv, "c", model=Strict, default=Strict(), cache=tmp_path / "cache")
    async with settings:
        await kv.put("c", {"size": ACTIVE})
        await settings.wait_refused(timeout=SECONDS_MAX)
    # Delete the rejection reports, as if the process's role had not been allowed to write them.
    await kv.delete("c@refused/", prefix=True)
    async with settings:
        assert (settings.current.size, settings.refused) == (DEFAULT, 1)


@pytest.mark.parametrize("document", [{"size": 0}, {"low": 200}, "{"], ids=["field", "several fields", "syntax"])
async def test_failed_start_names_the_base_and_its_advice_works(
    kv: Client, config: Kvctl, tmp_path: Path, document: object
) -> None:
    await kv.put("c", {"enabled": False})
    version = (await kv.put("common", document)).revision
    settings = HotConfig(kv, "c", model=Pool, default=Pool(), base="common")
    with pytest.raises(ConfigInvalidError) as caught:
        await settings.open()
    advice = caught.value.__notes__[0]
    assert advice.startswith(f"Correct version {version} of common with ")
    (tmp_path / "good.json").write_text("{}")
    correction = "size=1" if document == {"size": 0} else "low=1"
    command = advice.split("`")[1].replace("FIELD=VALUE", correction).replace("FILE", str(tmp_path / "good.json"))
    await config(*shlex.split(command)[2:], "--wait=0")
    async with settings:
        assert settings.last_error is None


async def test_relative_cache_path_is_resolved_at_the_declaration(
    kv: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "export").mkdir()
    monkeypatch.chdir(tmp_path)
    settings = HotConfig(kv, "c", model=Strict, default=Strict(), cache="cache.json")
    monkeypatch.chdir("export")
    async with settings:
        pass
    assert ((tmp_path / "cache.json").exists(), (tmp_path / "export" / "cache.json").exists()) == (True, False)


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_serve_waits_for_the_settings_until_it_is_stopped(
    kv: Client,
    endpoint: str,
    namespace: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    is_stopped: bool,
) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "500ms")
    await kv.put("c", {"size": 7})
    async with FaultProxy(endpoint) as proxy:
        proxy.cut()
        svc = Service("shop", endpoints=proxy.endpoint, namespace=namespace)
        settings = svc.config("c", Strict, default=Strict())

        @svc.task
        async def sell() -> None: ...

        serving = asyncio.create_task(svc.serve())
        await eventually(lambda: "service shop waits for its settings at c: " in caplog.text)
        assert not svc.health().started
        if not is_stopped:
            proxy.restore()
            await eventually(lambda: svc.health().started)
            assert settings.current.size == 7
        await svc.stop()
        await serving
