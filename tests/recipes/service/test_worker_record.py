"""The worker record of a running service, and the list of handlers that it refers to."""

import asyncio
import json
import os
from itertools import chain, repeat
from unittest.mock import Mock

import pytest

from kvserver import __version__
from recipes import Client, Service
from recipes.ctl.inventory.reading.key_classifier import RecipeKind, role_of
from recipes.testing import expire_session
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")

    def make(*tasks: str, **options) -> Service:
        svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=60, **options)
        for name in tasks:
            declare(svc, name)
        return svc

    return make


def declare(svc: Service, name: str) -> None:
    @svc.task(name=name)
    async def handle() -> None: ...


async def records(kv: Client, count: int) -> list:
    async def are_written() -> bool:
        return len(await kv.range("services.processes/", prefix=True)) == count

    await eventually(are_written)
    return list(await kv.range("services.processes/", prefix=True))


async def lists(kv: Client) -> list[list[str]]:
    stored = await kv.range("services.handlers/", prefix=True)
    return sorted([handler["name"] for handler in json.loads(item.value)] for item in stored)


async def test_service_processes_with_the_same_handlers_store_their_handler_metadata_once(make, kv: Client):
    async with make("a", "b"), make("b", "a"):
        first, second = await records(kv, 2)
        record = json.loads(first.value)
        assert (record["pid"], record["version"], record["state"]) == (os.getpid(), __version__, "running")
        assert await lists(kv) == [["a", "b"]]
        stored = await kv.get(f"services.handlers/shop/{record['handlers']}.json")
        roles = [role_of(item.key) for item in (first, second, stored)]
        assert {(role.kind, role.name) for role in roles} == {(RecipeKind.WORKERS, "shop")}
        assert [role.part for role in roles] == ["processes", "processes", "handlers"]
    assert not await kv.range("services.processes/", prefix=True)


async def test_service_start_garbage_collects_only_stored_handler_metadata_that_no_process_uses(make, kv: Client):
    async with make("oldest"):
        await records(kv, 1)
    async with make("old"):
        await records(kv, 1)
        async with make("new"):
            await records(kv, 2)
            assert await lists(kv) == [["new"], ["old"]]


async def test_late_handler_declaration_updates_the_worker_record(make, kv: Client):
    async with make("a") as svc:
        await records(kv, 1)
        declare(svc, "b")

        async def is_listed() -> bool:
            return ["a", "b"] in await lists(kv)

        await eventually(is_listed)
        assert len(await kv.range("services.processes/", prefix=True)) == 1


async def test_worker_record_is_rewritten_after_session_loss(make, kv: Client):
    async with make("a") as svc:
        (before,) = await records(kv, 1)
        await expire_session(svc._runtime.host.shared_session.current)
        (after,) = await records(kv, 1)
        assert after.lease_id != before.lease_id
        assert after.value == before.value


async def test_failed_write_of_a_service_workers_status_record_is_logged_and_retried(
    make, kv: Client, monkeypatch, caplog
):
    describe = Mock(side_effect=chain([RuntimeError("unexpected")], repeat([])))
    monkeypatch.setattr("recipes.service.worker_record.describe_handlers", describe)
    async with make("a") as svc:
        await records(kv, 1)
        assert svc.health().failing == ()
    (logged,) = [record for record in caplog.records if "the worker record failed" in record.getMessage()]
    assert logged.exc_info[0] is RuntimeError


async def test_worker_record_says_draining_while_handlers_finish(make, kv: Client):
    svc, started, finish = make(), asyncio.Event(), asyncio.Event()

    @svc.task
    async def slow() -> None:
        started.set()
        await finish.wait()

    async def is_draining() -> bool:
        (record,) = await records(kv, 1)
        return json.loads(record.value)["state"] == "draining"

    async with svc:
        await slow.enqueue()
        await started.wait()
        stopping = asyncio.create_task(svc.stop())
        await eventually(is_draining)
        finish.set()
        await stopping


async def test_service_without_workers_writes_no_worker_record(make, kv: Client):
    async with make("a", workers=False), make("b"):
        await records(kv, 1)
        assert await lists(kv) == [["b"]]


async def test_list_of_handlers_names_only_those_of_other_pools_as_running_elsewhere(make, kv: Client):
    svc = make("a", pools=["default"], task_concurrency=4)
    svc.task(name="rows", pool="imports")(lambda: None)
    async with svc:
        await records(kv, 1)
        (stored,) = await kv.range("services.handlers/", prefix=True)
    (own,) = json.loads(stored.value)
    assert [one["name"] for one in own["elsewhere"]] == ["rows"]
