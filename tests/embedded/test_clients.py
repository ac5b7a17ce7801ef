"""Every kind of client works with one shared embedded server, whose path is long and has spaces."""

from __future__ import annotations

import asyncio
import io
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.system.embedded_files import EmbeddedFiles
from recipes import Client, ClientError, Service, sync
from recipes.client.embedded.sockets import connect
from recipes.client.server_clock import clock_of
from recipes.ctl.cli import main
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.ctl.inventory.alerts.monitor import Monitor
from tests.recipes.ctl.console.form_client import FormClient
from tests.support.embedded import end_servers, log_of, server_pid, start_count
from tests.support.platforms import needs_file_modes, needs_linux
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.processes

linux_only = needs_linux("/proc")


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    data_dir = tmp_path_factory.mktemp("embedded").resolve() / ("a long, long name " * 5 + "é")
    assert not EmbeddedFiles(str(data_dir)).is_socket_path_short
    reading, writing = os.pipe()
    os.set_inheritable(writing, True)
    try:
        with pytest.MonkeyPatch.context() as patch, sync.Client(f"embedded:{data_dir}", timeout=60) as kv:
            # This variable is meant for a standalone server, and the embedded one must ignore it.
            patch.setenv("ETCD_DATA_DIR", str(data_dir / "other"))
            kv.put("greeting", "hello")
            patch.undo()
            yield data_dir
        assert start_count(data_dir) == 1
    finally:
        os.close(reading)
        os.close(writing)
        end_servers(data_dir)


def kvctl(data_dir: Path, *arguments: str) -> tuple[int, str]:
    output = io.BytesIO()
    environ = {"KVCTL_ENDPOINTS": f"embedded:{data_dir}", "KVCTL_COMMAND_TIMEOUT": "60s", "KVCTL_DIAL_TIMEOUT": "60s"}
    code = main(arguments, io.BytesIO(), output, output, environ)
    return code, output.getvalue().decode()


@pytest.mark.asyncio
async def test_async_client_reads_keys_and_status_from_an_embedded_server(shared: Path) -> None:
    async with Client(f"embedded:{shared}", timeout=60) as kv:
        assert (await kv.get("greeting")).text == "hello"
        assert (await kv.maintenance.status(str(kv.connected_to))).revision > 1
        await clock_of(kv).time()
        assert clock_of(kv).is_synchronized


@pytest.mark.asyncio
async def test_service_runs_a_task_on_an_embedded_server(shared: Path) -> None:
    svc = Service("shop", endpoints=f"embedded:{shared}")
    received: asyncio.Queue[int] = asyncio.Queue()

    @svc.task
    async def note(number: int) -> None:
        received.put_nowait(number)

    async with svc:
        await note.enqueue(7)
        assert await received.get() == 7


@linux_only
def test_sync_client_switches_to_a_direct_connection_to_an_embedded_server_after_many_calls(shared: Path) -> None:
    with sync.Client(f"embedded:{shared}", timeout=60) as kv:
        direct = kv._inner._channel._direct

        def is_direct() -> bool:
            for _ in range(100):
                assert kv.get("greeting").text == "hello"
            return direct._current is not None

        until(is_direct)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("get greeting", "hello"),
        ("endpoint health --cluster", "is healthy"),
        ("endpoint status", "embedded:"),
        ("member list", "started"),
        ("services", "SERVICE"),
        ("defrag --cluster", "Finished"),
    ],
)
def test_kvctl_commands_succeed_on_an_embedded_server(shared: Path, arguments: str, expected: str) -> None:
    code, output = kvctl(shared, *arguments.split())
    assert code == 0, output
    assert expected in output


@pytest.mark.asyncio
async def test_console_monitor_reads_the_version_of_an_embedded_server(shared: Path) -> None:
    monitor = Monitor(ClusterAccess((f"embedded:{shared}",), timeout=60))
    await monitor.start()

    async def has_release() -> bool:
        await monitor.refresh()
        return any(reading.kvserver for reading in monitor.readings)

    try:
        await eventually(has_release)
    finally:
        await monitor.close()


@pytest.mark.asyncio
async def test_console_overview_describes_an_embedded_store(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recipes.ctl.inventory.alerts.monitor.RESPONSE_SECONDS_MAX", 60)
    async with Console(ClusterAccess((f"embedded:{shared}",), timeout=60), Options(port=0)) as console:
        browser = FormClient(console.url)
        await browser.get("/")
    assert "An embedded store on this machine." in browser.text
    assert "kvctl snapshot save" in browser.text
    assert "--backup-dir" not in browser.text


def test_embedded_server_serves_http_health_checks(shared: Path) -> None:
    with connect(str(shared)) as sock:
        sock.settimeout(60)
        sock.sendall(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert sock.recv(4096).startswith(b"HTTP/1.1 200")


def test_embedded_server_rejects_adding_a_second_member(shared: Path) -> None:
    with sync.Client(f"embedded:{shared}", timeout=60) as kv, pytest.raises(ClientError, match="cannot have other"):
        kv.cluster.add_member(["http://127.0.0.1:1"])


def test_embedded_server_logs_its_absolute_data_path_at_startup(shared: Path) -> None:
    assert str(shared).replace("\\", "\\\\") in log_of(shared)


@needs_file_modes
def test_embedded_server_directories_have_mode_0700(shared: Path) -> None:
    assert [stat.S_IMODE(path.stat().st_mode) for path in (shared, shared / "embedded")] == [0o700, 0o700]


@needs_file_modes
def test_embedded_server_resets_its_directory_to_mode_0700(shared: Path) -> None:
    folder = shared / "embedded"
    folder.chmod(0o777)
    until(lambda: stat.S_IMODE(folder.stat().st_mode) == 0o700)


@linux_only
def test_embedded_server_inherits_no_descriptors_and_opens_no_tcp_port(shared: Path) -> None:
    pid = server_pid(shared)

    def open_files(process: int) -> set[str]:
        return {os.path.realpath(path).rpartition("/")[2] for path in Path(f"/proc/{process}/fd").iterdir()}

    tables = Path("/proc/net").glob("tcp*")
    tcp_sockets = {f"socket:[{row.split()[9]}]" for table in tables for row in table.read_text().splitlines()[1:]}
    assert not open_files(pid) & tcp_sockets
    assert not [name for name in open_files(pid) & open_files(os.getpid()) if name.startswith(("pipe:", "socket:"))]
    assert os.getsid(pid) != os.getsid(0)


def test_embedded_server_rotates_a_large_log(shared: Path) -> None:
    log = Path(EmbeddedFiles(str(shared)).log)
    start = log.read_bytes()
    with log.open("ab") as file:
        file.write(bytes(2 << 20))
    until(lambda: log.stat().st_size < 1 << 20)
    assert Path(f"{log}.1").stat().st_size == 1 << 20
    # Restore the log, because other tests read it.
    log.write_bytes(start)
