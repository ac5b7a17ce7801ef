"""A server that cannot start gives its caller the cause and the log's path, and is not started in a loop."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from kvserver.storage import OsFileSystem
from kvserver.system.embedded_files import EmbeddedFiles
from kvserver.system.file_lock import try_lock
from recipes.client.embedded import launch, user
from recipes.client.embedded.launch import _interpreter
from recipes.client.embedded.user import EmbeddedUser, StartError
from recipes.ctl.cli import main
from recipes.errors import ClientError, UnavailableError, is_transient
from recipes.sync import Client, Lock, Service
from tests.support.embedded import end_servers, kill_server, start_count
from tests.support.platforms import not_on_windows
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

LONG_SECONDS = 240
"""A timeout that the tests must not wait for."""


def error_of(data_dir: Path) -> str:
    with Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv, pytest.raises(ClientError) as raised:
        kv.put("key", "value")
    assert EmbeddedFiles(str(data_dir)).log in raised.value.message
    return raised.value.message


@not_on_windows("words this error differently")
def test_embedded_server_startup_error_reaches_clients_locks_services_and_the_cli(data_dir: Path) -> None:
    data_dir.write_text("not a directory")
    cause = "Not a directory"
    assert cause in error_of(data_dir)

    with Client(f"embedded:{data_dir}") as kv, pytest.raises(ClientError) as raised, Lock(kv, "lock"):
        pass
    assert cause in raised.value.message
    assert not is_transient(raised.value)

    svc = Service("shop", endpoints=f"embedded:{data_dir}")
    svc.task(name="task")(lambda: None)
    with pytest.raises(ClientError, match=cause):
        svc.start()

    for command in (["get", "key"], ["watch", "key"], ["lock", "name"], ["services"]):
        output = io.BytesIO()
        assert main([f"--endpoints=embedded:{data_dir}", *command], io.BytesIO(), output, output, {}) != 0
        assert cause in output.getvalue().decode()


def test_embedded_server_startup_reports_a_directory_in_use_without_a_restart_loop(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user, "RESTART_SECONDS", (LONG_SECONDS,))
    (data_dir / "member").mkdir(parents=True)
    # Lock the data directory as a standalone kvserver would.
    held = OsFileSystem().lock(str(data_dir / "member" / "lock"))
    with Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv:
        for _ in range(10):
            with pytest.raises(ClientError, match=f"in use by process {os.getpid()}"):
                kv.get("key")
    held.release()
    assert start_count(data_dir) == 1

    with Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv:
        assert kv.get("key") is None


def test_watch_survives_a_failed_restart_of_the_embedded_server(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user, "RESTART_SECONDS", (0.1,))
    obstacle = data_dir / "member" / "cluster"
    with Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv, kv.watch("key") as changes:
        obstacle.mkdir()
        kill_server(data_dir)
        with pytest.raises(UnavailableError, match="belongs to a member of a cluster"):
            kv.get("key")
        obstacle.rmdir()

        def put() -> bool:
            # A server start that began before the obstacle was removed may still fail.
            with suppress(UnavailableError):
                kv.put("key", "value")
                return True
            return False

        until(put)
        assert next(changes).is_put


def test_client_waiting_for_another_client_to_start_the_embedded_server_gets_the_startup_error(data_dir: Path) -> None:
    files = EmbeddedFiles(str(data_dir))
    os.makedirs(files.folder)
    waiting = EmbeddedUser(str(data_dir), pytest.fail)
    with try_lock(files.server_lock, shared=False):
        assert waiting.try_connect() is None
        Path(files.failure).write_text("the cause")
    with pytest.raises(StartError, match="the cause"):
        waiting.try_connect()
    waiting.leave()


def test_slow_embedded_server_startup_times_out_and_names_the_log_file(data_dir: Path) -> None:
    files = EmbeddedFiles(str(data_dir))
    os.makedirs(files.folder)
    with (
        try_lock(files.server_lock, shared=False),
        Client(f"embedded:{data_dir}", timeout=0.05) as kv,
        pytest.raises(UnavailableError, match=r"not ready yet.*server\.log"),
    ):
        kv.get("key")


@not_on_windows("has no shell scripts")
@pytest.mark.parametrize(
    ("script", "cause"), [("kill -9 $$", "killed during each start"), ("echo ImportError >&2", "ImportError")]
)
def test_embedded_server_startup_reports_why_its_python_process_died(
    script: str, cause: str, data_dir: Path, tmp_path: Path
) -> None:
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o755)
    program = "import sys; from recipes.ctl.cli import main; sys.executable = sys.argv.pop(1); main()"
    command = [sys.executable, "-c", program, python, f"--endpoints=embedded:{data_dir}", "--command-timeout=60s"]
    assert cause in subprocess.run([*command, "get", "key"], capture_output=True, text=True).stderr


@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="only root can give a directory away")
def test_embedded_server_refuses_another_users_directory_and_leaves_it_untouched(data_dir: Path) -> None:
    data_dir.mkdir()
    os.chown(data_dir, 12345, -1)
    assert "belongs to user 12345" in error_of(data_dir)
    assert not list(data_dir.iterdir())


def test_embedded_server_startup_error_names_the_damaged_wal_file(data_dir: Path) -> None:
    with Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv:
        kv.put("key", "value")
    end_servers(data_dir)

    with next((data_dir / "member" / "wal").glob("*.wal")).open("r+b") as segment:
        segment.write(b"damaged")
    assert ".wal" in error_of(data_dir)


@pytest.mark.parametrize(("options", "cause"), [("ro", "Read-only file system"), ("size=4k", "space")])
def test_embedded_server_startup_reports_a_read_only_or_full_disk(options: str, cause: str, tmp_path: Path) -> None:
    if sys.platform != "linux" or subprocess.run(["unshare", "-rm", "true"]).returncode:
        pytest.skip("cannot create a mount namespace")
    script = 'mount -t tmpfs -o "$1" tmpfs "$2" && exec "$3" -m recipes.ctl --endpoints "embedded:$2/data" get key'
    command = ["unshare", "-rm", "sh", "-c", script, "sh", options, tmp_path, sys.executable]
    env = {**os.environ, "KVCTL_COMMAND_TIMEOUT": f"{LONG_SECONDS}s"}
    error = subprocess.run(command, env=env, capture_output=True, text=True).stderr
    assert "cannot start" in error
    assert cause in error


def test_embedded_server_starts_despite_python_interpreter_warnings(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With this invalid value, Python prints a complaint at startup and then continues.
    monkeypatch.setenv("PYTHONWARNINGS", "no-such-action")
    files = EmbeddedFiles(str(data_dir))
    os.makedirs(files.folder)
    with try_lock(files.server_lock, shared=False) as lock:
        started = launch.Launch(files.data_dir, lock.fileno())
    until(lambda: started.report is not None)
    assert started.report == ""


@not_on_windows("cannot delete a working directory")
def test_embedded_server_starts_from_a_deleted_working_directory(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = tmp_path / "release"
    release.mkdir()
    with monkeypatch.context() as patch, Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv:
        patch.setattr(sys, "path", [*sys.path, ""])
        patch.chdir(release)
        release.rmdir()
        assert kv.get("key") is None


@not_on_windows("has no signal masks")
def test_embedded_server_ignores_ctrl_c_during_startup(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = tmp_path / "python"
    python.write_text(
        f"#!{os.path.realpath(sys.executable)} -S\n"
        "import os, signal, sys\n"
        "os.kill(os.getpid(), signal.SIGINT)\n"
        "os.execv(sys.executable, [sys.executable, *sys.argv[1:]])\n"
    )
    python.chmod(0o755)
    monkeypatch.setattr(launch, "_interpreter", lambda: str(python))
    with Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv:
        assert kv.get("key") is None


@pytest.mark.parametrize("name", ["shop", "python-shop"])
def test_frozen_application_is_told_why_it_cannot_start_a_server(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (tmp_path / name).touch()
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(sys, "executable", str(tmp_path / name))
    monkeypatch.setattr(sys, "base_exec_prefix", str(tmp_path))
    # Restore the real function, which the simulation of macOS replaces.
    monkeypatch.setattr(launch, "_interpreter", _interpreter)
    assert "frozen application has no Python interpreter" in error_of(data_dir)


def test_frozen_application_starts_a_server_with_an_interpreter_and_joins_it_without(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv:
        kv.put("key", "value")
    monkeypatch.setattr(launch, "_interpreter", lambda: str(tmp_path / "missing"))
    with Client(f"embedded:{data_dir}", timeout=LONG_SECONDS) as kv:
        assert kv.get("key").text == "value"


def test_embedded_server_refuses_a_directory_that_awaits_a_cluster_restore(data_dir: Path) -> None:
    (data_dir / "member" / "cluster" / "restore").mkdir(parents=True)
    assert "belongs to a member of a cluster" in error_of(data_dir)
    assert os.listdir(data_dir / "member") == ["cluster"]
