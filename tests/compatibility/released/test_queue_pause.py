"""The ``kvctl`` of the previous release pauses a queue whose consumers run this one."""

from __future__ import annotations

import asyncio
import os
import subprocess

import pytest

from recipes import Client, Queue
from recipes.testing import EmbeddedNode
from tests.compatibility.released.checkout import KVCTL, LATEST, checkout
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.processes, pytest.mark.slow]


async def test_previous_kvctl_pauses_a_queue_with_busy_and_idle_consumers() -> None:
    environment = {**os.environ, "PYTHONPATH": str(checkout(LATEST))}
    with EmbeddedNode() as node:
        command = [*KVCTL, "--endpoints", node.endpoint, "--command-timeout=60s", "queue", "pause", "mail"]
        async with Client(node.endpoint, timeout=SECONDS_MAX) as kv:
            queue = Queue(kv, "mail")
            await queue.put("a")
            async with queue.consumer(ttl=600) as busy, queue.consumer(ttl=600) as idle:
                await busy.claim()
                waiting = asyncio.create_task(idle.claim())
                await eventually(lambda: kv.range("queues/mail/waiting/", prefix=True))
                done = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)
                waiting.cancel()
    assert (done.returncode, done.stdout, done.stderr) == (0, "mail: paused\n", "")
