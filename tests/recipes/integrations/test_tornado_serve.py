"""``serve`` as real processes: their start, their replacement, and their shutdown."""

from __future__ import annotations

import asyncio
import errno
import gc
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
from tornado.web import Application
from tornado.websocket import websocket_connect

from recipes import Service, sync
from recipes.discovery.keys import WORKERS
from recipes.integrations.tornado import serve
from recipes.testing import EmbeddedNode
from tests.support.platforms import needs_linux
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]


def with_processes(test: Any) -> Any:
    return pytest.mark.processes(needs_linux("/proc")(test))


class Server:
    """A running ``tornado_app``, in a process group of its own."""

    def __init__(self, directory: Path, node: EmbeddedNode, stack: ExitStack, *arguments: str, **environ: str) -> None:
        self.directory = directory
        self.port = free_port()
        self.kv = stack.enter_context(sync.Client(node.endpoint, timeout=SECONDS_MAX))
        self._stack = stack
        mode, processes = arguments
        self.processes = int(processes)
        with (directory / "log").open("wb") as log:
            self.parent = subprocess.Popen(
                [sys.executable, "-m", "tests.recipes.integrations.tornado_app", mode, str(self.port), processes],
                cwd=directory,
                env={**os.environ, "PYTHONPATH": str(ROOT), "KVCTL_ENDPOINTS": node.endpoint, **environ},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        stack.callback(self._kill)

    def _kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.parent.pid, signal.SIGKILL)
        self.parent.wait()

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def registered_pids(self) -> set[int]:
        return {int(item.text.partition("@")[0]) for item in self.kv.range(WORKERS, prefix=True)}

    def wait_until_up(self) -> set[int]:
        until(lambda: len(self.registered_pids()) == self.processes and self.status() == "up", self.log)
        return self.registered_pids()

    def status(self) -> str | None:
        record = self.kv.get(f"services/shop/127.0.0.1:{self.port}")
        return None if record is None else str(json.loads(record.value)["status"])

    def request(self, path: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=SECONDS_MAX)
        self._stack.enter_context(closing(connection)).request("GET", path)
        return connection

    def begin(self, path: str) -> http.client.HTTPConnection:
        connection = self.request(path)
        until((self.directory / "began").exists, self.log)
        return connection

    def is_port_closed(self) -> bool:
        with socket.socket() as probe:
            # The timeout is needed because the probes can fill the backlog of an open port that accepts nothing.
            probe.settimeout(1)
            return probe.connect_ex(("127.0.0.1", self.port)) == errno.ECONNREFUSED

    def assert_released_everything(self) -> None:
        assert [item.key for item in self.kv.range("", prefix=True) if item.lease_id] == []


Start = Callable[..., Server]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with EmbeddedNode() as node, ExitStack() as stack:
        yield lambda processes, mode="serve", **environ: Server(tmp_path, node, stack, mode, str(processes), **environ)


def has_exited(pid: int) -> bool:
    try:
        # A zombie counts as exited, because an orphan is never reaped in a container without an init process.
        return "State:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True


@with_processes
@pytest.mark.parametrize(
    ("processes", "number", "to_group"),
    [
        (1, signal.SIGTERM, False),
        (1, signal.SIGINT, False),
        (2, signal.SIGTERM, False),
        (2, signal.SIGTERM, True),
        (2, signal.SIGINT, False),
        (2, signal.SIGINT, True),
    ],
)
def test_stop_signal_finishes_requests_closes_websockets_and_exits_with_zero(
    start: Start, processes: int, number: int, to_group: bool
) -> None:
    # Ctrl-C must skip the shutdown delay, so that case gets a very long one.
    server = start(processes, DELAY="0.2" if number == signal.SIGTERM else "600")
    pids = server.wait_until_up()
    with asyncio.Runner() as runner:

        async def connect() -> Any:
            return await websocket_connect(f"ws://127.0.0.1:{server.port}/socket")

        async def close_code() -> int:
            assert await browser.read_message() is None
            browser.close()
            return int(browser.close_code)

        browser = runner.run(connect())
        slow = server.begin("/slow")
        (os.killpg if to_group else os.kill)(server.parent.pid, number)
        until(server.is_port_closed, server.log)
        (server.directory / "released").touch()
        assert slow.getresponse().read() == b"finished"
        assert runner.run(close_code()) == 1001
    assert (server.parent.wait(SECONDS_MAX), server.log()) == (0, "returned\n")
    assert all(map(has_exited, pids))
    server.assert_released_everything()


@with_processes
@pytest.mark.parametrize("processes", [1, 2])
def test_port_stays_open_while_draining_and_a_second_signal_ends_the_wait(start: Start, processes: int) -> None:
    server = start(processes, DELAY="600")
    server.wait_until_up()
    server.begin("/slow")
    server.parent.terminate()
    until(lambda: server.status() == "draining", server.log)
    response = server.request("/").getresponse()
    assert (response.status, response.headers["Connection"]) == (200, "close")
    server.parent.send_signal(signal.SIGINT)
    server.parent.wait(SECONDS_MAX)
    assert "the shutdown cancelled 1 unfinished HTTP requests" in server.log()
    server.assert_released_everything()


@with_processes
@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_process_pool_finishes_its_request_and_each_process_ends_as_a_main_program(
    start: Start, processes: int, number: int
) -> None:
    server = start(processes, "pool", DELAY="0")
    pids = server.wait_until_up()
    pooled = server.begin("/pooled")
    # Signal the whole process group, as a terminal and systemd do.
    os.killpg(server.parent.pid, number)
    until(server.is_port_closed, server.log)
    (server.directory / "released").touch()
    assert pooled.getresponse().read() == b"finished"
    assert (server.parent.wait(SECONDS_MAX), server.log()) == (0, "")

    expected = {pid: ["thread", "own hook"] for pid in pids}
    expected.setdefault(server.parent.pid, []).append("parent's hook")
    assert {pid: (server.directory / f"exit-{pid}").read_text().splitlines() for pid in expected} == expected
    with pytest.raises(ProcessLookupError):
        os.killpg(server.parent.pid, 0)
    server.assert_released_everything()


@with_processes
@pytest.mark.parametrize("processes", [1, 2])
def test_process_that_a_request_forks_can_be_terminated_immediately(start: Start, processes: int) -> None:
    server = start(processes, "pool", DELAY="0")
    server.wait_until_up()
    for _ in range(5):
        assert int(server.request("/terminate").getresponse().read()) == -signal.SIGTERM
    assert server.status() == "up"


@with_processes
@pytest.mark.parametrize("processes", [pytest.param(1, marks=pytest.mark.release), 2])
def test_processes_that_a_request_forks_survive_sigterm_to_the_group(start: Start, processes: int) -> None:
    server = start(processes, "pool", DELAY="0")
    server.wait_until_up()
    request = server.request("/children")
    until(lambda: len(list(server.directory.glob("waiting-*"))) == 3, server.log)
    os.killpg(server.parent.pid, signal.SIGTERM)
    until(server.is_port_closed, server.log)
    (server.directory / "released").touch()
    assert request.getresponse().read() == b"[0, 0]"
    assert (server.parent.wait(SECONDS_MAX), server.log()) == (0, "")


@with_processes
def test_terminate_lets_a_child_finish_its_own_signal_handler_or_stop_its_own_service(start: Start) -> None:
    server = start(1, "pool", DELAY="0")
    server.wait_until_up()
    assert int(server.request("/terminate/chain_to_inherited_handler").getresponse().read()) == 7
    assert int(server.request("/terminate/run_drained_service").getresponse().read()) == -signal.SIGTERM
    assert (server.directory / "closed").exists()


@with_processes
def test_pool_and_manager_survive_sigterm_but_the_pool_can_terminate_its_busy_worker(start: Start) -> None:
    server = start(1, "pool", DELAY="0")
    server.wait_until_up()
    assert int(server.request("/terminate-pool").getresponse().read()) == -signal.SIGTERM


@with_processes
@pytest.mark.skipif(sys.version_info >= (3, 13), reason="Python itself waits for threads before the finalizers")
def test_finalizer_of_the_application_can_stop_its_thread(start: Start) -> None:
    server = start(2, "finalizer", DELAY="0")
    pids = server.wait_until_up()
    server.parent.terminate()
    assert (server.parent.wait(SECONDS_MAX), server.log()) == (0, "")
    assert [(server.directory / f"exit-{pid}").read_text() for pid in pids] == ["own hook\n"] * 2


@with_processes
def test_request_that_outlasts_the_drain_period_is_cancelled_and_releases_its_lock(start: Start) -> None:
    server = start(1, DRAIN="0.1")
    # No port is configured in this case, so this also checks that serve() registers its own.
    server.wait_until_up()
    server.begin("/slow")
    server.parent.send_signal(signal.SIGINT)
    assert server.parent.wait(SECONDS_MAX) == 0
    assert "the shutdown cancelled 1 unfinished HTTP requests" in server.log()
    server.assert_released_everything()


@with_processes
def test_repeated_ctrl_c_interrupts_a_single_process_whose_event_loop_is_blocked(start: Start) -> None:
    server = start(1)
    server.wait_until_up()
    server.begin("/stuck")

    def has_ended_after_ctrl_c() -> bool:
        # The signal is sent repeatedly, because identical signals that are pending together are delivered only once.
        server.parent.send_signal(signal.SIGINT)
        return server.parent.poll() is not None

    until(has_ended_after_ctrl_c, server.log)


@with_processes
def test_no_child_outlives_a_killed_parent_even_if_its_event_loop_is_blocked(start: Start) -> None:
    server = start(2)
    pids = server.wait_until_up()
    server.begin("/stuck")
    server.parent.kill()
    until(lambda: all(map(has_exited, pids)), server.log)
    # Only the blocked child has failed to deregister.
    assert len(server.registered_pids()) == 1


@with_processes
def test_crashed_child_is_replaced_with_a_backoff_while_its_sibling_serves(start: Start) -> None:
    server = start(2)
    crashed, sibling = server.wait_until_up()
    (server.directory / "broken").touch()
    os.kill(crashed, signal.SIGKILL)
    until(lambda: server.log().count("LookupError: the database is missing") >= 6, server.log)
    assert f"because process {crashed} was killed by signal 9" in server.log()
    assert float(server.log().rpartition("replacement process in ")[2].split()[0]) >= 0.3
    assert int(server.request("/").getresponse().read()) == sibling

    (server.directory / "broken").unlink()
    until(lambda: server.registered_pids() - {crashed, sibling}, server.log)
    server.parent.send_signal(signal.SIGINT)
    assert server.parent.wait(SECONDS_MAX) == 0


@with_processes
@pytest.mark.parametrize("processes", [1, 3])
def test_failed_first_start_ends_the_program_with_one_error(start: Start, tmp_path: Path, processes: int) -> None:
    (tmp_path / "broken").touch()
    server = start(processes)
    assert server.parent.wait(SECONDS_MAX) == 1
    assert server.log().count("LookupError: the database is missing") == 1
    with pytest.raises(ProcessLookupError):
        os.killpg(server.parent.pid, 0)


@with_processes
@pytest.mark.parametrize(("mode", "warnings"), [("bare", 1), ("forwarding", 0)])
def test_registering_under_fork_processes_warns_once_unless_the_parent_handles_sigterm(
    start: Start, mode: str, warnings: int
) -> None:
    server = start(2, mode, DELAY="0")
    until(lambda: len(list(server.directory.glob("started-*"))) == 2, server.log)
    assert server.log().count("recipes.integrations.tornado.serve(svc, app, processes=N)") == warnings


# Tornado does not close the socket that it failed to bind.
@pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")
def test_port_in_use_is_a_clear_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(OSError, match=f"service 'shop' cannot listen on port {port} .* choose another port"):
            serve(Service("shop"), Application(), port=port, address="127.0.0.1")
    gc.collect()


@needs_linux("another socket can take a port that is only bound")
def test_port_that_is_taken_before_the_start_is_a_clear_error_and_opens_no_resource() -> None:
    port = free_port()
    svc = Service("shop", endpoints=f"127.0.0.1:{free_port()}")
    opened = []

    @svc.resource
    async def database() -> Any:
        opened.append(True)
        yield

    def make_app() -> Application:
        stack.enter_context(socket.create_server(("127.0.0.1", port)))
        return Application()

    with ExitStack() as stack, pytest.raises(OSError, match=f"cannot listen on port {port} .* choose another port"):
        serve(svc, make_app, port=port, address="127.0.0.1")
    assert opened == []


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"service": Application()}, TypeError, "pass an async service"),
        ({"app": "shop:app"}, TypeError, "pass a tornado.web.Application"),
        ({"app": lambda: None}, TypeError, "function returned None"),
        ({"port": None}, ValueError, "needs a port"),
        ({"port": 70_000}, ValueError, "port=70000"),
        ({"processes": -1}, ValueError, "processes=-1"),
        ({"workers": 4}, TypeError, "unexpected keyword argument 'workers'"),
    ],
)
def test_invalid_argument_is_named(arguments: dict[str, Any], error: type[Exception], message: str) -> None:
    handler = signal.getsignal(signal.SIGTERM)
    valid = {"service": Service("shop"), "app": Application(), "port": 0, "address": "127.0.0.1"}
    with pytest.raises(error, match=message):
        serve(**valid | arguments)
    assert signal.getsignal(signal.SIGTERM) is handler


@pytest.mark.asyncio
async def test_serve_on_a_running_event_loop_is_rejected() -> None:
    with pytest.raises(RuntimeError, match=r"outside asyncio\.run"):
        serve(Service("shop"), Application(), port=0, address="127.0.0.1")


@pytest.mark.processes
def test_service_imports_no_tornado_and_the_integration_installs_no_signal_handler() -> None:
    program = """
import signal, sys
from recipes import Service
svc = Service("shop")
svc.register(port=8000)
import recipes.service.start_imports, recipes.service.internals
assert "tornado" not in sys.modules
from recipes.integrations.tornado import ServiceHTTPClient
ServiceHTTPClient(svc)
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=SECONDS_MAX)
