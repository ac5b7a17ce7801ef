"""A limit, a create, a skipped lock and a broadcast, between an async and a blocking service process."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from recipes import sync

PROGRAM = """
import asyncio, json, sys
import recipes, recipes.sync, recipes.service.topics.broadcast

recipes.service.topics.broadcast.START_SECONDS = 60
endpoint, namespace, style = sys.argv[1:]
svc = (recipes if style == "async" else recipes.sync).Service("shop", endpoints=endpoint, namespace=namespace)


def result(value):
    return svc.from_thread(value) if style == "async" else value


@svc.locked("reindex", skip=True)
def reindex():
    return "ran"


@svc.subscribe("go", broadcast=True)
def compete(text: str):
    allowed = sum(result(svc.limit("login", 25, per=3600).allow("ada")) for _ in range(20))
    created = sum(bool(result(svc.client.put(f"seen/{n}", "1", ttl=3600, if_absent=True))) for n in range(20))
    print(json.dumps({"allowed": allowed, "created": created, "locked": reindex()}), flush=True)


async def run():
    async with svc:
        print("started", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if style == "async":
    asyncio.run(run())
else:
    with svc:
        print("started", flush=True)
        sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.processes
def test_async_and_blocking_service_processes_share_limits_and_locks(
    endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    with ExitStack() as stack, sync.Client(endpoint, namespace=namespace, timeout=60) as kv:
        processes = []
        for style in ("async", "blocking"):
            command = [sys.executable, "-c", PROGRAM, endpoint, namespace, style]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            processes.append(process)
        assert [process.stdout.readline().strip() for process in processes] == [b"started"] * 2
        with sync.Lock(kv, "reindex", ttl=600):
            sync.Topic(kv, "go").publish("now")
            reports = [json.loads(process.stdout.readline()) for process in processes]
    assert sum(report["allowed"] for report in reports) == 25
    assert sum(report["created"] for report in reports) == 20
    assert [report["locked"] for report in reports] == [None, None]
    assert [process.returncode for process in processes] == [0, 0]
