"""A process's concurrency limit and pools."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import pytest

from recipes import Client, Queue, Service, sync
from tests.support.waiting import eventually, until

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return partial(Service, "shop", endpoints=endpoint, namespace=namespace, ttl=600)


@pytest.mark.asyncio
async def test_service_handlers_share_its_concurrency_and_claim_only_for_free_slots(make, kv: Client):
    svc, running, started, peak = make(concurrency=2), set(), [], 0
    proceed, leading = asyncio.Semaphore(0), asyncio.Event()

    async def work(call: str) -> None:
        nonlocal peak
        running.add(call)
        started.append(call)
        peak = max(peak, len(running))
        await proceed.acquire()
        running.remove(call)

    @svc.leader("janitor")
    async def lead() -> None:
        leading.set()
        await asyncio.Future()

    tasks = [svc.task(name=name, concurrency=5, prefetch=0)(work) for name in "abc"]
    svc.subscribe("events", concurrency=5)(work)
    for task in tasks:
        for number in range(4):
            await task.enqueue(f"{task.name}{number}")
    await svc.publish("events", "message")
    async with svc:
        try:
            await leading.wait()
            for finished in range(12):
                await eventually(lambda finished=finished: len(started) == finished + 2)
                claims = [item for item in await kv.range("queues/", prefix=True) if "/claims/" in item.key]
                # The claim of a finished call lasts until its acknowledgement arrives.
                assert len(claims) <= len(started)
                proceed.release()
        finally:
            for _ in range(13):
                proceed.release()
    assert (peak, len(set(started))) == (2, 13)


@pytest.mark.asyncio
@pytest.mark.parametrize("serves", [False, True])
async def test_task_concurrency_applies_to_tasks_without_a_limit_of_their_own(make, serves):
    svc, running, finish = make(task_concurrency=3), [], asyncio.Event()

    async def work(name: str) -> None:
        running.append(name)
        await finish.wait()

    svc.task(name="default")(work)
    svc.task(name="one", concurrency=1)(work)
    svc.task(name="two", concurrency=2)(work)
    svc.subscribe("events")(work)
    for name, task in svc.tasks.items():
        for _ in range(4):
            await task.enqueue(name)
    starting = asyncio.create_task(svc.serve() if serves else svc.start())
    try:
        await eventually(lambda: len(running) >= 6)
        await eventually(svc.workers)
        (listed,) = await svc.workers()
        assert sorted(running) == ["default"] * 3 + ["one"] + ["two"] * 2
    finally:
        finish.set()
        await svc.stop()
        await starting
    assert {one.name: one.concurrency for one in listed.handlers} == {"default": 3, "one": 1, "two": 2, "events": 1}


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"task_concurrency": 0}, ValueError),
        ({"task_concurrency": "8"}, TypeError),
        ({"version": 2}, TypeError),
        ({"version": "2.4\n"}, ValueError),
        ({"version": "2" * 201}, ValueError),
    ],
)
def test_service_rejects_an_invalid_task_concurrency_or_version(options, error):
    with pytest.raises(error, match=f"^{next(iter(options))}="):
        Service("shop", **options)


@pytest.mark.asyncio
async def test_backlog_of_one_task_does_not_starve_another_task(make):
    svc, is_done = make(concurrency=1), asyncio.Event()

    @svc.task(concurrency=5)
    async def flood() -> None:
        if not is_done.is_set():
            await flood.enqueue()

    @svc.task
    async def rare() -> None:
        is_done.set()

    for _ in range(10):
        await flood.enqueue()
    await rare.options(delay=0.1).enqueue()
    async with svc:
        await eventually(is_done.is_set)


@pytest.mark.asyncio
async def test_service_runs_only_handlers_of_the_worker_pools_configured_or_passed_to_serve(make, kv: Client, caplog):
    caplog.set_level(logging.INFO, "recipes")
    ran = []

    def instance(label: str) -> Service:
        svc = make(pools=["default"], concurrency=9)

        async def work() -> None:
            ran.append(label)

        async def receive(message: str) -> None: ...

        svc.task(name="mail")(work)
        svc.task(name="rows", pool="imports")(work)
        svc.subscribe("files", pool="imports")(receive)
        svc.cron("0 3 29 2 *", name="sweep", pool="imports")(work)
        svc.leader("scanner", pool="imports")(asyncio.Event().wait)
        return svc

    web, worker = instance("web"), instance("worker")
    async with web:
        await Queue(kv, "rows").put({})
        await Queue(kv, "mail").put({})
        await eventually(lambda: ran)
        web.task(name="late", pool="imports")(lambda: None)
        await eventually(web.workers)
        (listed,) = await web.workers()
        assert (listed.pools, listed.concurrency, [one.name for one in listed.handlers]) == (("default",), 9, ["mail"])
        assert "leaves these pools to other processes: imports" in caplog.text
        assert "runs at most 1 calls at a time, not 9" in caplog.text
        assert "task 'late'" not in caplog.text

    async def is_unlisted() -> bool:
        return not await web.workers()

    await eventually(is_unlisted)
    serving = asyncio.create_task(worker.serve(pools=["imports"], concurrency=3))
    try:
        await eventually(lambda: len(ran) == 2)
        await eventually(web.workers)
        (listed,) = await web.workers()
    finally:
        await worker.stop()
        await serving
    assert ran == ["web", "worker"]
    assert (listed.pools, listed.concurrency) == (("imports",), 3)
    assert [one.kind for one in listed.handlers] == ["cron", "leader", "subscription", "task"]


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"pools": ["improts"]}, ValueError, r"no handler in the pool 'improts' .* did you mean 'imports'\?"),
        ({"pools": ["imports", "video"]}, ValueError, r"pool 'video' \(its pools: imports\); list the modules"),
        ({"pools": ["default"]}, ValueError, "no handler in the pool 'default'"),
        ({"pools": ["imports,video"]}, ValueError, "expected a name of letters"),
        ({"pools": "imports"}, TypeError, "expected a list of names"),
        ({"pools": []}, ValueError, "pools is empty"),
        ({"concurrency": 0}, ValueError, "concurrency=0"),
    ],
)
def test_service_serve_rejects_invalid_workload_options(options, error, message):
    svc = sync.Service("shop")
    svc.task(name="rows", pool="imports")(lambda: None)
    with pytest.raises(error, match=message):
        svc.serve(**options)
    assert not svc.health().started


def test_start_rejects_a_misspelled_pool_but_not_an_empty_default_pool(node):
    def instance(*pools: str) -> sync.Service:
        svc = sync.Service("shop", endpoints=node.endpoint, pools=pools)
        svc.task(name="rows", pool="imports")(lambda: None)
        return svc

    with pytest.raises(ValueError, match="did you mean 'imports'"):
        instance("default", "import").start()
    with instance("default") as svc:
        assert svc.health().ok
        assert not svc.health().handlers_running


SHOP = """
import os
from {package} import Service
svc = Service("shop", namespace="{namespace}", ttl=600)

@svc.resource
def connection():
    print("open", flush=True)
    yield
    print("closed", flush=True)

@svc.around
def announce(call):
    print(call.name, flush=True)
    yield

@svc.task
def mail(): ...

@svc.task(pool="imports")
def rows(): ...
"""


def serve_command(endpoint: str, *flags: str) -> list[str]:
    command = [sys.executable, "-m", "recipes.ctl", "serve", "shop:svc"]
    return [*command, f"--endpoints={endpoint}", "--command-timeout=60s", "--dial-timeout=60s", *flags]


@pytest.mark.processes
@pytest.mark.skipif(sys.platform == "win32", reason="SIGTERM cannot be handled")
def test_two_kvctl_serve_processes_each_run_only_their_own_pool(endpoint, namespace, tmp_path, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    observer = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    with ExitStack() as stack, sync.Client(endpoint, namespace=namespace, timeout=60) as kv:
        sync.Queue(kv, "shop.mail").put({})
        sync.Queue(kv, "shop.rows").put({})

        def start(package: str, *flags: str) -> subprocess.Popen:
            folder = tmp_path / package
            folder.mkdir()
            (folder / "shop.py").write_text(SHOP.format(package=package, namespace=namespace))
            process = subprocess.Popen(serve_command(endpoint, *flags), cwd=folder, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        mailer = start("recipes", "--pools=default", "--task-concurrency=4")
        importer = start("recipes.sync", "--pools", "imports", "--concurrency", "8")
        until(lambda: len(observer.workers()) == 2)
        assert {one.pid: (one.pools, one.concurrency) for one in observer.workers()} == {
            mailer.pid: (("default",), None),
            importer.pid: (("imports",), 8),
        }
        assert {one.pid: one.handlers[0].concurrency for one in observer.workers()} == {mailer.pid: 4, importer.pid: 1}
        for process, task in ((mailer, "shop.mail"), (importer, "shop.rows")):
            assert [process.stdout.readline(), process.stdout.readline()] == ["open\n", f"{task}\n"]
            process.terminate()
            assert process.stdout.read() == "closed\n"
            assert process.wait() == 0
        until(lambda: not observer.workers())


@pytest.mark.processes
@pytest.mark.parametrize(("flag", "message"), [("--pools=improts", "did you mean 'imports'?"), ("--pools=", "empty")])
def test_cli_serve_rejects_a_misspelled_or_empty_worker_pool_name(node, tmp_path, flag, message):
    (tmp_path / "shop.py").write_text(SHOP.format(package="recipes", namespace=""))
    done = subprocess.run(serve_command(node.endpoint, flag), cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (128, "")
    assert message in done.stderr
