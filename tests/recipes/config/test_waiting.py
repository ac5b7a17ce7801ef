"""Closing a configuration ends the waits for it that have no timeout."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from recipes import Client, sync
from tests.recipes.config.network import Network
from tests.recipes.config.pool import Pool, pool_config
from tests.support.waiting import SECONDS_MAX, run_ready_tasks

pytestmark = pytest.mark.one_server_suffices


@pytest.mark.asyncio
async def test_close_ends_waits_until_the_configuration_is_opened_again(kv: Client, network: Network) -> None:
    async with pool_config(network) as config:
        waits = [asyncio.ensure_future(one) for one in (config.wait_for(lambda _: False), config.wait_refused())]
        await run_ready_tasks()
    await run_ready_tasks()
    assert [str(one.exception()) for one in waits] == ["configuration c was closed before the condition was met"] * 2
    with pytest.raises(RuntimeError, match="was closed"):
        await config.wait_refused()
    with pytest.raises(TimeoutError):
        await config.wait_refused(timeout=0.001)
    assert await config.wait_for(lambda now: now.enabled) == Pool()
    async with config:
        await asyncio.gather(config.wait_refused(timeout=SECONDS_MAX), kv.put("c", "{"))


def test_stop_of_a_blocking_service_ends_a_wait_on_another_thread(endpoint: str, namespace: str) -> None:
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    settings = svc.config("c", Pool, default=Pool())
    is_waiting = threading.Event()
    with ThreadPoolExecutor() as threads, svc:
        wait = threads.submit(settings.wait_for, lambda _: is_waiting.set())
        assert is_waiting.wait(SECONDS_MAX)
    with pytest.raises(RuntimeError, match="was closed"):
        wait.result()
