"""A program that ends without closing anything: the library leaves no task behind, and so says nothing."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from recipes import Client, Lock
from recipes._core.leases import leased_key
from recipes.testing import EmbeddedNode
from tests.support.processes import NodeProcess

ROOT = Path(__file__).resolve().parents[3]

SCRIPT = """
import asyncio, sys
from recipes import *

tasks = []

async def follow_at_the_end(kv):
    try:
        await asyncio.Event().wait()
    finally:
        await kv.get("k")
        await Cache(kv, "late/").open()

async def hold(kv):
    async with Lock(kv, "job", ttl=60):
        await asyncio.Event().wait()

async def main(steps):
    kv = Client(sys.argv[1], namespace=f"{steps}/", timeout=60)
    view = await Registry(kv).discover("shop").open()
    await Queue(kv, "mail").put("hello")
    tasks[:] = [asyncio.create_task(work) for work in (
        follow_at_the_end(kv), hold(kv), hold(kv), Partitioner(kv, "users", 16, ttl=60).open(),
        Registry(kv).register("shop", "a:1", ttl=60).open(), Queue(kv, "mail").run(lambda job: kv.get("k")),
    )]
    for _ in range(steps):
        await kv.put("k", "v")

for steps in range(1, 13):
    asyncio.run(main(steps))
raise SystemExit("the input file is missing")
"""


@pytest.mark.slow
def test_exit_with_unclosed_recipes_prints_only_the_application_error() -> None:
    # The test needs its own server, because the script leaves leases behind.
    with NodeProcess() as node:
        command = [sys.executable, "-W", "ignore::ResourceWarning", "-c", SCRIPT, node.endpoint]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert ended.stderr == "the input file is missing\n"


@pytest.mark.slow
def test_event_loop_that_ends_at_any_request_of_a_recipe_leaves_no_task() -> None:
    with NodeProcess() as node:
        command = [sys.executable, "-m", "tests.recipes.client.unclosed_recipes", node.endpoint]
        ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240, check=False)
    assert (ended.returncode, ended.stdout) == (0, ""), ended.stderr


def test_lock_starts_no_watch_after_its_event_loop_was_shut_down(
    node: EmbeddedNode, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leased_key, "FOLLOW_AFTER_SECONDS", 3600)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        async with Client(node.endpoint, namespace=namespace, timeout=60) as kv:
            await Lock(kv, "job", ttl=60).acquire()
            # Simulate the end of asyncio.run(), which makes this call and then keeps the loop running until its thread
            # pool is idle.
            await loop.shutdown_asyncgens()
            an_hour_later = loop.time() + 3601
            with monkeypatch.context() as patch:
                patch.setattr(loop, "time", lambda: an_hour_later)
                for _ in range(4):
                    await asyncio.sleep(0)
            assert "recipes-watch" not in {task.get_name() for task in asyncio.all_tasks()}

    asyncio.run(main())


def test_async_generator_closed_at_loop_shutdown_releases_its_lock(endpoint: str, namespace: str) -> None:
    holders = []

    async def rows() -> AsyncIterator[None]:
        async with Client(endpoint, namespace=namespace, timeout=60) as kv:
            try:
                async with Lock(kv, "job", ttl=60, on_lost="event"):
                    yield
            finally:
                holders.append(await Lock(kv, "job").holder())

    async def main() -> None:
        await anext(unfinished)

    unfinished = rows()
    asyncio.run(main())
    assert holders == [None]


def test_garbage_collecting_a_closed_client_does_not_cancel_requests_of_a_new_client(
    endpoint: str, namespace: str
) -> None:
    async def use() -> None:
        async with Client(endpoint, namespace=namespace, timeout=60) as kv:
            await asyncio.create_task(kv.put("k", "v"))

    async def main() -> None:
        await use()
        await asyncio.sleep(0)
        gc.collect()
        await use()

    asyncio.run(main())


def test_client_stays_usable_after_its_tasks_are_cancelled_before_they_start(endpoint: str, namespace: str) -> None:
    async def main() -> None:
        async with Client(endpoint, namespace=namespace, timeout=60) as kv, asyncio.timeout(60):
            begun = {asyncio.create_task(kv.get("k")), asyncio.create_task(kv.watch("k").started())}
            await asyncio.sleep(0)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await asyncio.wait(begun)
            async with kv.watch("k") as events:
                await kv.put("k", "v")
                assert (await events.next()).text == "v"

    asyncio.run(main())
