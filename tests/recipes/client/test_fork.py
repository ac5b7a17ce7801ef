"""A process that forks with clients open, as gunicorn and celery do: the child begins anew, the parent goes on."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from recipes.testing import EmbeddedNode
from tests.support.platforms import needs_fork

pytestmark = pytest.mark.processes

PROGRAM = """
import asyncio, os, sys, warnings
from recipes import Client, Lock, Session, SessionState

endpoint = sys.argv[1]
warnings.simplefilter("error")
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)


async def use(kv, name):
    async with Lock(kv, "jobs/" + name, ttl=30) as held, kv.watch("k/" + name) as events:
        await kv.put("k/" + name, name)
        assert (await events.next(30)).text == name
        held.check()


async def parent():
    kv = Client(endpoint, timeout=30)
    session = await Session(kv, ttl=60).open()
    watcher = kv.watch("k/", prefix=True)
    await watcher.started()
    await use(kv, "before")
    return kv, session, watcher


async def child(kv, session):
    assert session.state is SessionState.LOST, session.state
    await session.close()
    await use(kv, "child")
    await kv.close()


async def after(kv, session, watcher):
    assert session.state is SessionState.CONNECTED
    assert await kv.lease_ttl(session) > 0
    await use(kv, "after")
    seen = [(await watcher.next(30)).text for _ in range(3)]
    assert seen == ["before", "child", "after"], seen
    await session.close()
    await kv.close()


with asyncio.Runner() as runner:
    kv, session, watcher = runner.run(parent())
    pid = os.fork()
    if pid == 0:
        asyncio.run(child(kv, session))
        print("child done", flush=True)
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    runner.run(after(kv, session, watcher))
print("parent done", flush=True)
"""


@needs_fork
def test_forked_child_reconnects_without_affecting_the_parent() -> None:
    with EmbeddedNode() as node:
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, node.endpoint], capture_output=True, text=True, timeout=100, check=False
        )
    assert (done.returncode, done.stdout) == (0, f"child done{os.linesep}parent done{os.linesep}"), done.stderr
    assert "Error" not in done.stderr, done.stderr
