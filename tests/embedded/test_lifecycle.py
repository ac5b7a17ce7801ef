"""When an embedded server starts and exits, in the kinds of processes that applications have."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from recipes.discovery.keys import workers_prefix
from recipes.sync import Lock
from tests.campaigns.embedded.census import Census
from tests.embedded import programs
from tests.embedded.clients import client, run, wait_for_exit
from tests.examples.frameworks import EXAMPLES, program
from tests.platforms.pythons import ROOT
from tests.support.embedded import kill_server, log_of, server_pid, server_processes, start_count
from tests.support.platforms import LINUX, needs_fork, needs_signals, not_on_windows
from tests.support.processes import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.processes


def test_next_call_restarts_a_killed_embedded_server_and_the_lock_survives(data_dir: Path) -> None:
    with client(data_dir) as kv, Lock(kv, "lock", ttl=300) as held:
        kv.put("key", "value")
        kill_server(data_dir)
        assert kv.get("key").text == "value"
        assert kv.txn(when=[held.guard()]).succeeded
    assert start_count(data_dir) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("short_idle")
def test_embedded_server_outlives_the_process_that_started_it_and_exits_after_the_last_client(data_dir: Path) -> None:
    command = programs.command("hold", data_dir)
    with (
        subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as starter,
        client(data_dir) as kv,
    ):
        assert starter.stdout.readline() == "connected\n"
        kv.get("holder")
        starter.kill()
        # The read reaches the end of the file only if the server has not inherited the pipe.
        assert starter.stdout.read() == ""
        assert kv.get("holder").text == "here"
        assert start_count(data_dir) == 1
    wait_for_exit(data_dir)
    assert "no users are left" in log_of(data_dir)


@pytest.mark.slow
@needs_fork
@pytest.mark.usefixtures("short_idle")
def test_twelve_processes_lose_no_increment_when_the_embedded_server_is_killed(data_dir: Path) -> None:
    with Census(data_dir) as census:
        run(*programs.command("count", data_dir))
        assert start_count(data_dir) == 1 + len(programs.KILL_AT_COUNTS)
        kvctl = [sys.executable, "-m", "recipes.ctl", f"--endpoints=embedded:{data_dir}", "--command-timeout=60s"]
        assert run(*kvctl, "get", "count", "--print-value-only") == f"{programs.PROCESSES * programs.INCREMENTS}\n"
        until(lambda: not server_processes(data_dir), "a server is left")
    assert census.servers_max == 1


@pytest.mark.slow
@needs_signals
def test_embedded_server_that_got_sigterm_exits_as_soon_as_its_last_client_disconnects(data_dir: Path) -> None:
    with client(data_dir) as kv:
        kv.put("key", "value")
        os.kill(server_pid(data_dir), signal.SIGTERM)
        until(lambda: "shutting down after the last user" in log_of(data_dir))
    wait_for_exit(data_dir)


@pytest.mark.slow
@needs_fork
def test_forked_child_counts_as_a_separate_user_of_the_embedded_server(data_dir: Path) -> None:
    run(*programs.command("fork", data_dir))


@pytest.mark.slow
@not_on_windows("is tested without gevent")
def test_client_restarts_a_killed_embedded_server_under_gevent(data_dir: Path) -> None:
    pytest.importorskip("gevent")
    patched = "from gevent import monkey; monkey.patch_all(); import runpy; "
    patched += "runpy.run_module('tests.embedded.programs', run_name='__main__')"
    assert run(sys.executable, "-c", patched, "restart", str(data_dir)) == "value\n"


def test_user_that_leaves_in_an_exit_hook_closes_its_lock_file(data_dir: Path) -> None:
    program = """
import sys, weakref
from recipes.client.embedded.user import EmbeddedUser

user = EmbeddedUser(sys.argv[1], print)
user._enter()
lock = user._lock
weakref.finalize._exitfunc()  # It runs before all exit hooks that were registered earlier.
user.leave()
print(lock.closed)
"""
    assert run(sys.executable, "-c", program, str(data_dir)) == "True\n"


def container() -> list[str]:
    command = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if not LINUX or not shutil.which("unshare") or subprocess.run([*command, "true"]).returncode:
        pytest.skip("cannot create a PID namespace")
    return command


@pytest.mark.slow
def test_embedded_server_leaves_no_zombies_in_a_container_without_init(data_dir: Path) -> None:
    run(*container(), *programs.command("init", data_dir))


@pytest.mark.slow
def test_embedded_server_is_not_the_child_of_an_application_in_a_container(data_dir: Path) -> None:
    entrypoint = ["sh", "-c", '"$@"; exit', "sh"]
    assert run(*container(), *entrypoint, *programs.command("wait_for_children", data_dir)) == "value 1\n"


@pytest.mark.slow
def test_embedded_server_exits_when_process_1_waits_for_it(data_dir: Path) -> None:
    command = container()
    if not Path("/proc/self/wchan").exists():
        pytest.skip("this kernel does not show what a process waits for")
    assert run(*command, *programs.command("wait_for_children", data_dir)) == "value 2\n"


@pytest.mark.slow
@needs_fork
@pytest.mark.usefixtures("short_idle")
def test_gunicorn_with_preload_keeps_one_embedded_server_across_a_reload(data_dir: Path, tmp_path: Path) -> None:
    pytest.importorskip("flask")
    pytest.importorskip("gunicorn")
    port = free_port()
    source = (EXAMPLES / "flask_service.py").read_text()
    (tmp_path / "shop.py").write_text(f"{source}\nsvc.client.put('preloaded', 'yes')\n")
    shutil.copy(EXAMPLES / "gunicorn.conf.py", tmp_path)
    env = {**os.environ, "KVCTL_ENDPOINTS": f"embedded:{data_dir}", "KVCTL_COMMAND_TIMEOUT": "60s", "PORT": str(port)}
    arguments = ["shop:app", f"--bind=127.0.0.1:{port}", "--workers=2", "--preload", "--graceful-timeout=1"]

    def buy() -> bytes:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/buy/pen", b"", timeout=60) as response:
            return response.read()

    with program(tmp_path, "gunicorn", *arguments, env={**env, "HOME": str(tmp_path)}) as master:
        until(lambda: (data_dir / "embedded" / "socket").exists())
        with client(data_dir) as kv:

            def workers() -> set[str]:
                return {each.key for each in kv.range(workers_prefix("shop", f"127.0.0.1:{port}"), prefix=True)}

            until(lambda: len(workers()) == 2)
            assert buy() == b"99 left"
            old = workers()
            master.send_signal(signal.SIGHUP)
            until(lambda: len(workers() - old) == 2)
            assert buy() == b"98 left"
    wait_for_exit(data_dir)
    assert start_count(data_dir) == 1
