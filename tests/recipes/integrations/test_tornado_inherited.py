"""What a Tornado application has created at module level works in each of ``serve``'s processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.platforms import needs_signals
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_signals]

PROGRAM = """
import asyncio, gc, os, pathlib, sys
from concurrent.futures import ProcessPoolExecutor
from tornado.ioloop import PeriodicCallback
from tornado.web import Application
from recipes import Service
from recipes.integrations.tornado import serve

async def use_pool():
    ticker.stop()
    number = await asyncio.wrap_future(pool.submit(abs, os.getpid()))
    try:
        closed.submit(abs, 1)
    except RuntimeError:
        pathlib.Path(f"result-{os.getpid()}-{number}").touch()

if __name__ == "__main__":
    svc = Service("web", endpoints=sys.argv[1], namespace=sys.argv[2])
    svc.register(address="127.0.0.1:1", check=None, drain=0)
    pool = ProcessPoolExecutor(1)
    pool.submit(abs, 1).result()
    closed = ProcessPoolExecutor(1)
    closed.shutdown()
    ticker = PeriodicCallback(use_pool, 10)
    ticker.start()
    stopped = PeriodicCallback(lambda: os._exit(3), 1)
    stopped.start()
    stopped.stop()
    gc.freeze()
    serve(svc, Application(), address="127.0.0.1", port=0, processes=int(sys.argv[3]))
"""


@pytest.mark.parametrize("processes", [1, 2])
def test_each_process_runs_the_periodic_callback_and_gets_its_own_result_from_the_pool(
    tmp_path: Path, node, namespace: str, processes: int
) -> None:
    (tmp_path / "app.py").write_text(PROGRAM)
    command = [sys.executable, "app.py", node.endpoint, namespace, str(processes)]
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True) as server:
        try:
            until(lambda: len(list(tmp_path.glob("result-*"))) == processes)
            server.terminate()
            assert server.wait(SECONDS_MAX) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
    for result in tmp_path.glob("result-*"):
        _, submitted, received = result.name.split("-")
        assert received == submitted
