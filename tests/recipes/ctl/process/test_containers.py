"""kvctl in a container: as PID 1, without a locale, and with a log reader that stalls."""

from __future__ import annotations

import asyncio
import io
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from kvserver.proto.rpc_pb2 import LeaseKeepAliveResponse
from recipes import Client
from recipes.ctl.cli import main
from recipes.ctl.core import log
from recipes.ctl.etcdctl import lease
from recipes.ctl.process.posix import _process_table
from tests.recipes.ctl.process.launching import STEP_SECONDS, end_of, kvctl_command, launched, line_of, registered
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

CONTAINER = ("env", "--default-signal", "unshare", "--map-root-user", "--pid", "--fork", "--kill-child")


def children_of(pid: int) -> list[int]:
    return [child for child, (parent, _) in _process_table().items() if parent == pid]


def full_pipe() -> tuple[int, int]:
    source, sink = os.pipe()
    os.set_blocking(sink, False)
    with suppress(BlockingIOError):
        while True:
            os.write(sink, b"\n" * 4096)
    os.set_blocking(sink, True)
    return source, sink


@pytest.fixture
def container() -> tuple[str, ...]:
    if subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs unshare and user namespaces")
    return CONTAINER


@pytest.mark.asyncio
async def test_kvctl_as_pid_1_reaps_orphans_and_exits_on_sigterm(
    endpoint: str, kv: Client, container: tuple[str, ...]
) -> None:
    revision = (await kv.txn(then=[])).revision + 1
    await kv.put("key", "value")
    watch = ("watch", "key", f"--rev={revision}", "--", "sh", "-c", "exec 3<&0; sh -c 'cat <&3 &'; echo orphaned")
    async with launched(*container, *kvctl_command(endpoint, *watch)) as outer:
        while await line_of(outer) != "orphaned":
            pass
        (init,) = children_of(outer.pid)
        assert len(children_of(init)) == 2
        outer.stdin.close()
        await eventually(lambda: len(children_of(init)) == 1)
        # The `kvctl watch` command installs no handler for SIGTERM.
        os.kill(init, signal.SIGTERM)
        assert (await end_of(outer))[0] == 143


PAUSE_AT_IMPORT = """
import os, sys

def pause(event, arguments):
    if event == "import" and arguments[0] == {module!r}:
        os.write(1, b"importing\\n")
        os.read(0, 1)

sys.addaudithook(pause)
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("as_module", [False, True])
@pytest.mark.parametrize(
    ("script", "package", "first_import", "words", "succeeds"),
    [
        ("kvserver", "kvserver", "kvserver.system.runtime", ["--version"], True),
        ("kvserver", "kvserver", "kvserver.system.runtime", ["restore", "--help"], False),
        ("kvctl", "recipes.ctl", "recipes.ctl.core.flags", ["watch", "--help"], False),
    ],
)
@pytest.mark.asyncio
async def test_entry_point_as_pid_1_exits_on_a_signal_during_imports(
    container: tuple[str, ...],
    tmp_path: Path,
    number: int,
    as_module: bool,
    script: str,
    package: str,
    first_import: str,
    words: list[str],
    succeeds: bool,
) -> None:
    (tmp_path / "sitecustomize.py").write_text(PAUSE_AT_IMPORT.format(module=first_import))
    program = (sys.executable, "-m", package) if as_module else (str(Path(sys.executable).with_name(script)),)
    async with launched("env", f"PYTHONPATH={tmp_path}", *container, *program, *words) as outer:
        assert await line_of(outer) == "importing"
        (init,) = children_of(outer.pid)
        os.kill(init, number)
        assert await end_of(outer) == (0 if succeeds else 128 + number, "", "")


def test_importing_the_entry_points_installs_no_signal_handler() -> None:
    program = (
        "import signal\n"
        "before = list(map(signal.getsignal, signal.valid_signals()))\n"
        "import kvserver.__main__, kvserver.cli, recipes.ctl.cli, recipes.ctl.dispatch\n"
        "assert before == list(map(signal.getsignal, signal.valid_signals()))\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("words", [("dns",), ("metrics",), ("console", "--open=false")])
@pytest.mark.asyncio
async def test_kvctl_server_commands_exit_cleanly_on_sigquit(endpoint: str, words: tuple[str, ...]) -> None:
    async with launched(*kvctl_command(endpoint, *words, "--listen=127.0.0.1:0")) as server:
        await line_of(server)
        server.send_signal(signal.SIGQUIT)
        assert (await end_of(server))[0] == 0


@pytest.mark.parametrize("value", [None, "POSIX", "C.UTF-8"])
@pytest.mark.asyncio
async def test_kvctl_passes_its_original_locale_variable_to_the_child_process(endpoint: str, value: str | None) -> None:
    environ = ("env", "-u", "LANG", "-u", "LC_ALL", "-u", "LC_CTYPE", *([f"LC_CTYPE={value}"] if value else []))
    async with launched(*environ, *kvctl_command(endpoint, "lock", "job", "--", "printenv", "LC_CTYPE")) as lock:
        assert (await end_of(lock))[1].split() == ([value] if value else [])


@pytest.mark.asyncio
async def test_kvctl_register_keeps_working_when_its_log_pipe_is_full(
    endpoint: str, kv: Client, tmp_path: Path
) -> None:
    """The address is reported through ``eprint``, the failed check through ``logging``."""
    source, sink = full_pipe()
    (health := tmp_path / "health").touch()
    check = (f"--check=test -e {health}", "--check-interval=300ms", "--check-failures=1")
    words = kvctl_command(endpoint, "register", "web", "--port=1", "--ttl=200", *check)
    register = await asyncio.create_subprocess_exec(*words, stderr=sink)
    os.close(sink)
    with io.FileIO(source) as reader:
        try:
            await registered(kv, "up")
            health.unlink()
            await registered(kv)
            said = b""
            async with asyncio.timeout(STEP_SECONDS):
                while b"--check failed" not in said:
                    said += await asyncio.to_thread(reader.read, 1 << 16)
        finally:
            register.kill()
            await register.wait()


def test_lease_keep_alive_renews_while_its_output_is_stalled(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    source, sink = full_pipe()
    # The pipe is non-blocking, so that a write fails the test instead of hanging it.
    os.set_blocking(sink, False)
    ttls = [1, 1, 0]

    def renew(*_: object) -> LeaseKeepAliveResponse:
        if not ttls[0]:
            os.read(source, 1 << 20)
        return LeaseKeepAliveResponse(TTL=ttls.pop(0))

    monkeypatch.setattr(lease, "renew", renew)
    with open(source, "rb") as reader, open(sink, "wb") as stdout:
        assert (
            main([f"--endpoints={endpoint}", "lease", "keep-alive", "1"], io.BytesIO(), stdout, io.BytesIO(), {}) == 0
        )
        assert reader.read1() == b"lease 0000000000000001 expired or revoked.\n"


@pytest.mark.parametrize("is_blocking", [True, False])
def test_non_blocking_logger_reports_how_many_lines_it_dropped_while_its_pipe_was_full(
    monkeypatch: pytest.MonkeyPatch, is_blocking: bool
) -> None:
    monkeypatch.setattr(log, "PENDING_LINES_MAX", 3)
    monkeypatch.setattr(log, "FLUSH_SECONDS_MAX", 60)
    source, sink = full_pipe()
    os.set_blocking(sink, is_blocking)
    with open(source, "rb") as reader, ThreadPoolExecutor() as pool:
        with open(sink, "wb") as stream, log.BackgroundLog(stream) as background:
            for _ in range(10):
                background.write("line\n")
            reading = pool.submit(reader.read)
        lines = reading.result().strip().decode().splitlines()
    dropped = sum(int(line.split()[0]) for line in lines if "dropped" in line)
    assert (lines.count("line") + dropped, dropped >= 6) == (10, True)


def test_non_blocking_logger_escapes_control_characters_but_keeps_newlines() -> None:
    stream = io.BytesIO()
    with log.BackgroundLog(stream) as background:
        background.write("job \x1b[2J\udcff failed:\n\tné\n")
    assert stream.getvalue().decode() == "job \\x1b[2J\\xff failed:\n\tné\n"
