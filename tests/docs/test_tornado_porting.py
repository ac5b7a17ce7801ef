"""The samples of "Port an existing application" in the Tornado guide, each completed to a server and run."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, suppress
from pathlib import Path
from textwrap import dedent

import httpx
import pytest

from recipes.sync import Client
from recipes.testing import EmbeddedNode
from tests.support.platforms import needs_fork
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, until
from tests.tools.pages import CODE, ROOT

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_fork]

PREAMBLE = """
import asyncio, multiprocessing, os, signal
from concurrent.futures import ProcessPoolExecutor
from tornado.httpserver import HTTPServer
from tornado.netutil import bind_unix_socket
from tornado.web import Application, RequestHandler
from recipes import Service
from recipes.integrations.tornado import serve

svc = Service("shop")

class Home(RequestHandler):
    async def get(self):
        self.write(await respond(self))

routes = [("/", Home)]
"""


def sample(heading: str) -> str:
    page = (ROOT / "docs/how-to/use-with-tornado.md").read_text()
    ((_, code),) = CODE.findall(page.partition(f"\n### {heading}\n")[2].partition("\n##")[0])
    return code


Run = Callable[..., tuple[str, str]]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    def kill_group(pid: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)

    def run(*parts: str, unix_socket: str | None = None) -> tuple[str, str]:
        """Start the program, send one request, and press Ctrl-C. Return the response and the program's output."""
        port = free_port()
        program = "\n".join(map(dedent, [PREAMBLE, *parts]))
        Path("shop.py").write_text(program.replace("port=8000", f"port={port}, address='127.0.0.1'"))
        log = Path("log")
        environ = {**os.environ, "PYTHONPATH": str(ROOT), "KVCTL_ENDPOINTS": node.endpoint}
        with log.open("w") as output:
            server = subprocess.Popen(
                [sys.executable, "shop.py"], env=environ, stdout=output, stderr=output, start_new_session=True
            )
        stack.enter_context(server)
        stack.callback(kill_group, server.pid)
        with Client(node.endpoint, timeout=SECONDS_MAX) as kv:
            until(lambda: kv.get(f"services/shop/127.0.0.1:{port}"), log.read_text)
        with httpx.Client(transport=httpx.HTTPTransport(uds=unix_socket), timeout=SECONDS_MAX) as http:
            response = http.get(f"http://127.0.0.1:{port}/")
        os.killpg(server.pid, signal.SIGINT)
        assert server.wait(SECONDS_MAX) == 0, log.read_text()
        return response.text, log.read_text()

    # The test changes to tmp_path, because an absolute path could be too long for a Unix socket.
    with EmbeddedNode() as node, chdir(tmp_path), ExitStack() as stack:
        yield run


def test_spawned_task_can_lock_and_publish_during_the_shutdown(run: Run) -> None:
    rest = """
        closing = asyncio.Event()

        @svc.resource
        async def closed_before_the_sample():
            yield
            closing.set()

        async def send_receipt():
            await closing.wait()
            async with svc.lock("locks/receipts"):
                await svc.publish("receipts", {})
            print("sent")

        async def respond(handler):
            spawn(send_receipt())
            return "spawned"

        serve(svc, Application(routes), port=8000)
    """
    code = sample("Spawned tasks").replace("timeout=10", f"timeout={SECONDS_MAX}")
    assert run(code, rest) == ("spawned", "sent\n")


def test_spawned_pool_worker_survives_ctrl_c_and_ends_with_the_server(run: Run) -> None:
    rest = """
        async def respond(handler):
            return await asyncio.wrap_future(handler.settings["pool"].submit(str, "computed"))

        if __name__ == "__main__":
            multiprocessing.set_start_method("spawn")
            serve(svc, make_app, port=8000, processes=2)
    """
    assert run(sample("Process pools"), rest) == ("computed", "")


def test_unix_socket_serves_the_application(run: Run) -> None:
    respond = """
        async def respond(handler):
            return handler.request.connection.stream.socket.family.name
    """
    assert run(respond, sample("Other sockets"), unix_socket="shop.sock") == ("AF_UNIX", "")
