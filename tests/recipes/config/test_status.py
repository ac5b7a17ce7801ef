"""What services report about a configuration: the version in use, their models, and their problems."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import shutil
import socket
from functools import partial

import pytest
from pydantic import BaseModel, field_validator
from pydantic_settings import BaseSettings

from kvserver.proto import rpc_pb2
from recipes import Cache, Client, ConfigInvalidError, ConfigStore, Service
from recipes.config import reader_record
from recipes.config.keys import readers_prefix
from recipes.config.reporting.status import Progress, encode_record, read_reports
from recipes.ctl.inventory.permissions import permissions
from tests.recipes.config.readers import Declare, Settings, Strict, _short_delays, declare, kinds, shows
from tests.recipes.ctl.admin.commands import SECONDS, Kvctl, kvctl
from tests.recipes.leases import revoke_unannounced
from tests.support.config_readers import readers_of
from tests.support.interceptor import Request, intercept
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

__all__ = ["_short_delays", "declare", "kvctl"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def test_status_names_the_service_that_rejected_a_version(kv: Client, declare: Declare, kvctl: Kvctl) -> None:
    store = ConfigStore(kv, "c")
    assert "no configuration" in await kvctl("config", "status", "c", code=1)
    old = await store.publish({"size": 5})
    front, settings = declare("front", Settings())
    billing, _ = declare("billing", Strict())
    async with front, billing:
        new = await store.publish({"size": 50})
        await shows(kv, ("billing", old, "rejected"), ("front", new, "current"))
        await eventually(store.refusals)
        row = json.loads(await kvctl("config", "status", "c", "-w", "json"))[0]
        assert (row["host"], row["pid"]) == (socket.gethostname(), os.getpid())
        assert row["rejection"].startswith("size: ")
        assert (kinds(front), kinds(billing)) == ([], ["config_rejected"])
        await store.update({"debug": True})
        assert (await settings.wait_for(lambda now: now.debug, timeout=SECONDS)).size == 50
        await store.rollback(old)
        await eventually(lambda: not kinds(billing))
    await shows(kv)


async def test_update_warns_of_a_service_that_it_cannot_reach(
    kv: Client, declare: Declare, caplog: pytest.LogCaptureFixture
) -> None:
    store = ConfigStore(kv, "c")
    billing, settings = declare("billing", Strict())
    async with declare("front", Settings())[0], billing:
        new = await store.publish({"size": 50})
        await shows(kv, ("billing", 0, "rejected"), ("front", new, "current"))
        await eventually(store.refusals)
        await store.update({"debug": True})
        await eventually(store.refusals)
        await store.update({"size": 5})
        await settings.wait_for(lambda now: now.debug, timeout=SECONDS)
    assert caplog.text.count("may not reach billing, because of an earlier rejection (size: ") == 1


async def test_rejected_canary_is_a_problem_until_it_is_aborted(kv: Client, declare: Declare) -> None:
    store = ConfigStore(kv, "c")
    svc, _ = declare("shop", Strict(), labels={"zone": "a"})
    async with svc:
        await shows(kv, ("shop", await store.stage({"size": 5}, labels={"zone": "a"}), "canary"))
        await store.stage({"size": 50}, labels={"zone": "a"})
        await shows(kv, ("shop", 0, "rejected"))
        assert kinds(svc) == ["config_rejected"]
        await store.abort()
        await shows(kv, ("shop", 0, "current"))
        assert kinds(svc) == []


async def test_change_costs_one_write_after_the_callbacks_and_no_lease(kv: Client, declare: Declare) -> None:
    svc, settings = declare("shop", Settings())
    in_callback = []

    @settings.on_change
    async def slow(old: Settings, new: Settings) -> None:
        # The callback takes longer than the delay before the status record is written.
        await asyncio.sleep(0.2)
        in_callback.extend(one.state for one in await readers_of(settings.store))

    async with svc:
        await shows(kv, ("shop", 0, "current"))
        await shows(kv, ("shop", await settings.update(size=5), "current"))
        (record,) = await kv.range(readers_prefix("c"), prefix=True)
    assert (in_callback, record.version, record.lease_id) == (["pending"], 2, 0)


async def test_record_of_a_worker_follows_the_lease_of_its_handlers(kv: Client, declare: Declare) -> None:
    svc, _ = declare("shop", Settings())

    @svc.task
    async def work() -> None: ...

    async with svc:
        await shows(kv, ("shop", 0, "current"))
        (first,) = await kv.range(readers_prefix("c"), prefix=True)
        await revoke_unannounced(kv, first.lease_id)
        await shows(kv, ("shop", await ConfigStore(kv, "c").publish({"size": 5}), "current"))


async def test_killed_process_is_pending_and_later_forgotten(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    store = ConfigStore(kv, "c")
    await kv.put(readers_prefix("c", "0") + "killed", encode_record("shop", "web-1", "web-1", 7, Progress()))
    await store.publish({"size": 1})
    await store.publish({"size": 2})
    await shows(kv, ("shop", 0, "pending"))
    monkeypatch.setattr("recipes.config.store.SILENT_READER_SECONDS", 0)
    await store.publish({"size": 3})
    await shows(kv)


async def test_update_of_a_deleted_document_starts_from_the_version_in_use(kv: Client, declare: Declare) -> None:
    store = ConfigStore(kv, "c")
    kept = await store.publish({"size": 7})
    svc, settings = declare("shop", Settings(), on_deleted="keep")
    async with svc:
        await kv.delete("c")
        await shows(kv, ("shop", kept, "rejected"))
        await store.update({"debug": True})
        assert (await settings.wait_for(lambda now: now.debug, timeout=SECONDS)).size == 7


async def test_schema_follows_the_release_that_remains(kv: Client, declare: Declare) -> None:
    store = ConfigStore(kv, "c")

    async def report() -> tuple[int, int]:
        found = await store.check('{"size": 50, "retired": true}')
        return len(found.problems), len(found.unknown_fields)

    async def has(expected: tuple[int, int]) -> bool:
        return await report() == expected

    async def guards_the_preset() -> bool:
        return "debug" in json.dumps((await store.schema() or {})["x-presets"])

    async with declare("shop", Settings(debug=True))[0]:
        await shows(kv, ("shop", 0, "current"))
        # A process of the old release restarts during the deploy.
        async with declare("shop", Strict())[0]:
            await eventually(lambda: has((1, 0)))
            await eventually(guards_the_preset)
            with pytest.raises(ConfigInvalidError, match="debug would be lost"):
                await store.update({"size": 5})
        await eventually(lambda: has((0, 1)))


@pytest.mark.processes
async def test_start_on_the_default_is_a_problem_until_the_cluster_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", 0.1)
    with NodeProcess() as node:
        node.stop()
        svc = Service("shop", endpoints=node.endpoint)
        svc.config("c", Settings, default=Settings(), wait=False)
        async with svc:
            assert kinds(svc) == ["config_fallback"]
            await asyncio.to_thread(node.start)
            await eventually(lambda: not kinds(svc))


@pytest.mark.processes
async def test_views_resume_when_the_permission_returns(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Simulate an older role, which has no permission for the readers' status records.
    granted = [one for one in permissions("config", "c") if b"@readers" not in one.key]
    granted += [*permissions("discovery", "pay"), *permissions("cache", "app")]
    with NodeProcess(args=["--bcrypt-cost=4"]) as node:
        async with Client(node.endpoint) as kv:
            for name in ("root", "app"):
                await kv.auth.add_user(name, "pw")
                await kv.auth.add_role(name)
                await kv.auth.grant_role(name, name)
            for one in granted:
                await kv.auth.grant_permission("app", one.access, one.key, range_end=one.range_end or None)
            await kv.auth.enable()
        monkeypatch.setenv("KVCTL_USER", "app:pw")
        svc = Service("shop", endpoints=node.endpoint)
        settings = svc.config("c", Settings, default=Settings())
        payments = svc.discover("pay")
        caplog.set_level(logging.INFO, reader_record.logger.name)
        async with Client(node.endpoint, user="root", password="pw") as root, svc, Cache(svc.client, "app") as cache:
            await eventually(lambda: "cannot list this process" in caplog.text)
            assert [one.message for one in caplog.records if one.levelno > logging.INFO] == []
            await root.auth.revoke_role("app", "app")
            # Restart the server, because permissions are checked only when a watch is created.
            await asyncio.to_thread(node.stop)
            await asyncio.to_thread(node.start)
            await eventually(lambda: kinds(svc).count("watch_denied") == 4)
            await root.put("c", '{"size": 9}')
            await root.put("app/a", "1")
            await root.auth.grant_role("app", "app")
            await eventually(lambda: not kinds(svc))
            await eventually(lambda: settings.current.size == 9 and len(cache) == 1)
            waiting = asyncio.ensure_future(payments.wait_for(timeout=SECONDS))
            await root.put("services/pay/1", '{"address": "127.0.0.1:1"}')
            await waiting
    assert caplog.text.count("not updating") == 4


async def test_schema_is_stored_again_after_all_keys_are_deleted(kv: Client, declare: Declare) -> None:
    store = ConfigStore(kv, "c")
    version = await store.publish({"size": 5})
    async with declare("shop", Settings())[0]:
        await shows(kv, ("shop", version, "current"))
        await kv.delete("c", prefix=True)
        await shows(kv, ("shop", 0, "current"))
        with pytest.raises(ConfigInvalidError, match="should be an integer"):
            await store.update({"size": "abc"})


@pytest.mark.processes
async def test_schemas_and_records_are_stored_again_after_the_store_is_wiped() -> None:
    with NodeProcess() as node:
        svc = Service("shop", endpoints=node.endpoint)
        svc.config("c", Settings, default=Settings(), base="common")
        async with Client(node.endpoint, timeout=SECONDS) as kv:
            # Raise the revision, so that the client can recognize the wiped store by its lower one.
            await kv.put("older", "1")
            async with svc:
                await shows(kv, ("shop", 0, "current"))
                await asyncio.to_thread(node.stop)
                shutil.rmtree(node.data_dir)
                await asyncio.to_thread(node.start)
                await shows(kv, ("shop", 0, "current"))
                for key in ("c", "common"):
                    await eventually(ConfigStore(kv, key).schema)


class Converted(Settings):
    @field_validator("size")
    @classmethod
    def _in_bytes(cls, size: int) -> int:
        return size * 8


class FromEnvironment(BaseSettings, env_prefix="STATUS_"):
    size: int = 4


@pytest.mark.one_server_suffices
@pytest.mark.parametrize(
    ("model", "is_stored", "expected"),
    [
        (Settings, False, {(("size",), "7")}),
        (Settings, True, set()),
        (Converted, False, set()),
        (FromEnvironment, False, set()),
    ],
)
async def test_process_reports_its_default_only_until_a_version_exists_and_only_if_it_is_literal(
    kv: Client, declare: Declare, model: type[BaseModel], is_stored: bool, expected: set[object]
) -> None:
    async def reported(key: str) -> list[frozenset[object]]:
        records = await kv.range(readers_prefix(key), prefix=True)
        return [report.presets for report in read_reports(records, (), 0, 0)]

    if is_stored:
        await ConfigStore(kv, "c").publish({"size": 5})
    svc, _ = declare("shop", model(size=7), base="common")
    async with svc:
        for key in ("c", "common"):
            await eventually(partial(reported, key))
        assert (await reported("c"), await reported("common")) == ([expected], [set()])


@pytest.mark.one_server_suffices
@pytest.mark.parametrize("is_rejected", [False, True], ids=["no document", "rejected document"])
async def test_update_asks_for_a_single_key_to_learn_whether_services_read_the_configuration(
    kv: Client, declare: Declare, monkeypatch: pytest.MonkeyPatch, is_rejected: bool
) -> None:
    limits = []

    async def record(request: Request) -> bytes:
        if request.name == "Range" and readers_prefix("c").encode() in request.message:
            read = rpc_pb2.RangeRequest.FromString(request.message)
            if read.keys_only:
                limits.append(read.limit)
        return await request.send()

    store = ConfigStore(kv, "c")
    accepted = await store.publish({"size": 5}) if is_rejected else 0
    svc, _ = declare("billing", Strict())
    async with svc:
        if is_rejected:
            await kv.put("c", {"size": 50})
            await shows(kv, ("billing", accepted, "rejected"))
            await eventually(store.refusals)
        await eventually(lambda: readers_of(store))
        intercept(monkeypatch, kv, record)
        await store.update({"debug": True})
    assert set(limits) == {1}
