"""``kvctl queue pause`` names the consumers of 0.4.0, which ignore it."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from recipes.sync import Client, Queue
from recipes.testing import EmbeddedNode
from tests.recipes.tools.inventory.test_commands import kvctl
from tests.released.checkout import V0_4, checkout
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PROGRAM = """
import asyncio, sys
from recipes import Client, Queue

async def main():
    async with Client(sys.argv[1], timeout=60) as kv:
        queue = Queue(kv, "mail")
        async with queue.consumer(ttl=600, owner="busy") as busy, queue.consumer(ttl=600, owner="idle") as idle:
            await busy.claim()
            await idle.claim()
            await asyncio.Event().wait()

asyncio.run(main())
"""


def test_kvctl_queue_pause_warns_that_consumers_of_an_old_release_ignore_the_pause() -> None:
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv:
        queue = Queue(kv, "mail")
        queue.put("a")
        command = [sys.executable, "-P", "-c", PROGRAM, node.endpoint]
        with subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(checkout(V0_4))}) as process:
            try:
                until(lambda: queue.stats().waiting, lambda: str(queue.stats()))
                warning = "warning: outdated consumers ignore the pause; stop or upgrade busy, idle\n"
                assert kvctl(node.endpoint, "queue", "pause", "mail") == ("mail: paused\n", warning)
                queue.put("b")
                until(lambda: queue.stats().claimed == 2, lambda: str(queue.stats()))
            finally:
                process.kill()
