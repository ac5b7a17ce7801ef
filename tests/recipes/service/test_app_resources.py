"""``svc.resource``: when and where the application's context managers are entered and left."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import AsyncExitStack, contextmanager, nullcontext

import pytest

from recipes import Service, sync
from recipes.service import app_resources
from recipes.testing.plugin import kv_env, kv_service
from tests.support.platforms import needs_fork
from tests.support.waiting import eventually

__all__ = ["kv_env", "kv_service"]


@contextmanager
def logged(log: list, name: str):
    thread = threading.current_thread()
    log.append(f"open {name}")
    try:
        yield
    finally:
        log.append(f"close {name}" if threading.current_thread() is thread else "closed on another thread")


@pytest.mark.asyncio
async def test_service_resources_open_before_the_first_handler_and_close_after_the_last(kv_service):
    svc, log, finish = Service("shop"), [], asyncio.Event()
    first = logged(log, "plain")
    assert svc.resource(first) is first

    @svc.resource
    async def second():
        task = asyncio.current_task()
        with logged(log, "async"):
            yield
            assert asyncio.current_task() is task
            await svc.client.put("closing", "the client still works")

    @svc.task
    async def slow() -> None:
        with logged(log, "handler"):
            await finish.wait()

    kv_service(svc, workers=True)
    await slow.enqueue()
    async with svc:
        await eventually(lambda: "open handler" in log)
        stopping = asyncio.create_task(svc.stop())
        await eventually(lambda: svc.health().draining)
        await svc.client.get("a round trip")
        finish.set()
        await stopping
    assert log == ["open plain", "open async", "open handler", "close handler", "close async", "close plain"]
    assert await svc.client.get("closing")


def test_each_service_start_reopens_its_resources(kv_service):
    svc, log = sync.Service("shop"), []

    @svc.resource
    def connection():
        svc.client.put("opened", "a blocking call works here")
        with logged(log, "connection"):
            yield

    kv_service(svc)
    for _ in range(2):
        with svc, pytest.raises(RuntimeError, match=r"call resource\(\) before starting it"):
            svc.resource(connection)
    assert log == ["open connection", "close connection"] * 2


def test_a_failed_resource_fails_the_start_and_closes_the_earlier_ones(kv_service):
    svc, log = sync.Service("shop"), []
    svc.resource(lambda: logged(log, "reusable"))
    svc.resource(logged(log, "single use"))
    kv_service(svc)
    with svc:
        log.clear()
    with pytest.raises((AttributeError, RuntimeError), match="a function that creates it"):
        svc.start()
    assert log == ["close single use", "close reusable", "open reusable", "close reusable"]
    assert not svc.health().started


def test_resource_close_error_is_logged_and_other_resources_still_close(kv_service, caplog):
    svc, log = sync.Service("shop"), []
    svc.resource(logged(log, "first"))

    @svc.resource
    def broken():
        yield
        raise OSError("flush failed")

    kv_service(svc)
    with svc:
        pass
    assert log == ["open first", "close first"]
    assert "a resource failed to close" in caplog.text
    assert "flush failed" in caplog.text
    assert caplog.text.partition("Traceback")[2].splitlines()[1].endswith("in broken")


@pytest.mark.asyncio
async def test_cancelled_service_start_closes_a_resource_that_was_still_opening(kv_service):
    svc, log, proceed = Service("shop"), [], threading.Event()

    @svc.resource
    def slow():
        with logged(log, "slow"):
            proceed.wait()
            yield

    kv_service(svc)
    starting = asyncio.create_task(svc.start())
    await eventually(lambda: log)
    starting.cancel()
    await asyncio.wait({starting})
    proceed.set()
    await eventually(lambda: log == ["open slow", "close slow"])
    assert not svc.health().started


@pytest.mark.asyncio
async def test_cancelled_service_stop_does_not_wait_for_a_stuck_resource(kv_service, monkeypatch, caplog):
    monkeypatch.setattr(app_resources, "HURRIED_SECONDS", 0)
    svc, closing, proceed = Service("shop"), asyncio.Event(), asyncio.Event()

    @svc.resource
    async def stuck():
        yield
        closing.set()
        await proceed.wait()

    kv_service(svc)
    await svc.start()
    stopping = asyncio.create_task(svc.stop())
    await closing.wait()
    stopping.cancel()
    await eventually(lambda: not svc.health().started)
    proceed.set()
    await asyncio.wait({stopping})
    assert "a resource is still closing" in caplog.text


def test_service_resources_close_after_handlers_end_even_if_the_event_loop_exits_without_stop(kv_service):
    svc, log = Service("shop"), []
    svc.resource(logged(log, "plain"))

    @svc.task
    async def slow() -> None:
        with logged(log, "handler"):
            try:
                await asyncio.Future()
            finally:
                await svc.client.get("a round trip")

    async def main() -> None:
        await svc.start()
        await slow.enqueue()
        await eventually(lambda: "open handler" in log)

    kv_service(svc, workers=True)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(main())
    assert log == ["open plain", "open handler", "close handler", "close plain"]


def test_service_rejects_a_resource_that_is_no_usable_context_manager(kv_service):
    svc = sync.Service("shop")
    with pytest.raises(TypeError, match="expected a context manager"):
        svc.resource("postgres://")
    with pytest.raises(TypeError, match="AsyncExitStack is async"):
        svc.resource(AsyncExitStack())
    # nullcontext is accepted, because it supports both `with` and `async with`.
    svc.resource(nullcontext())
    svc.resource(dict)
    kv_service(svc)
    with pytest.raises(TypeError, match="returned a dict, which is not a context manager"):
        svc.start()


FORKS = """
import os, sys
from recipes.sync import Service
svc = Service("shop")
role = "parent"

@svc.resource
def connection():
    opened_by = role
    print("open", role, flush=True)
    try:
        yield
    finally:
        print("close", opened_by, "in", role, flush=True)

svc.start()
for child in ("idle child", "started child"):
    if not os.fork():
        role = child
        if child == "started child":
            svc.start()
        sys.exit()
    os.wait()
"""


@needs_fork
@pytest.mark.slow
@pytest.mark.processes
def test_each_process_closes_its_own_resources_at_exit(node):
    environ = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint}
    output = subprocess.check_output([sys.executable, "-c", FORKS], env=environ, text=True, timeout=200)
    assert output.splitlines() == [
        "open parent",
        "open started child",
        "close started child in started child",
        "close parent in parent",
    ]
