"""What a developer does on a laptop, with real processes and nothing that only one system has."""

from __future__ import annotations

import importlib
import pkgutil
import re
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import kvserver
import recipes
from kvserver.system.processes import child_options, set_paused, stop_process, terminate
from recipes.ctl.cli import EXIT_BY_SIGPIPE
from recipes.ctl.process.system import through_shell
from recipes.sync import Client
from recipes.testing import EmbeddedCluster, EmbeddedNode
from tests.platforms.pythons import ROOT
from tests.support.platforms import WINDOWS
from tests.support.processes import NodeProcess, free_port

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PATIENCE_SECONDS = 60


@pytest.fixture(scope="module")
def node() -> Iterator[EmbeddedNode]:
    with EmbeddedNode() as embedded:
        yield embedded


@contextmanager
def running(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        errors="replace",
        **child_options(sys.executable),
    ) as process:
        try:
            yield process
        finally:
            stop_process(process, PATIENCE_SECONDS)


def run(*arguments: str, stdin: str = "") -> tuple[int, str]:
    with running(*arguments) as process:
        output, _ = process.communicate(stdin, PATIENCE_SECONDS)
    return process.returncode, output.strip()


def kvctl(server: EmbeddedNode | NodeProcess) -> tuple[str, ...]:
    return "-m", "recipes.ctl", f"--endpoints={server.endpoint}", "--command-timeout=60s", "--dial-timeout=60s"


def read_until(process: subprocess.Popen[str], pattern: str) -> str:
    """Return the first match in the output."""
    return next(found[0] for line in process.stdout if (found := re.search(pattern, line)))


def test_every_module_can_be_imported() -> None:
    left_out = ("__main__", "_build", "gevent", "posix" if WINDOWS else "windows")
    need_django_project = {
        f"recipes.integrations.django.{name}"
        for name in ("fence.models", "outbox.models", "outbox.management.commands.sqlsequencereset")
    }
    for package in (kvserver, recipes):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module.name not in need_django_project and not module.name.rpartition(".")[2].startswith(left_out):
                importlib.import_module(module.name)


def test_etcd_client_example_prints_its_documented_output(node: EmbeddedNode) -> None:
    page = (ROOT / "docs/etcd-client.md").read_text(encoding="utf-8")
    program, printed = re.search(r"```python\n([^`]*)```\s+```text\n(.*?)\n```", page, re.DOTALL).groups()
    program, count = re.subn(r"Client\.from_env\(\)", f"Client({node.endpoint!r}, timeout=60)", program)
    assert count == 1
    assert run("-c", program) == (0, printed)


def test_pytest_plugin_provides_the_kv_fixture(tmp_path: Path) -> None:
    test = tmp_path / "test_user.py"
    test.write_text("async def test(kv):\n    await kv.put('k', 'v')\n    assert (await kv.get('k')).text == 'v'\n")
    code, output = run("-m", "pytest", "-p", "recipes.testing.plugin", "--asyncio-mode=auto", str(test))
    assert code == 0, output


def test_data_survives_a_kill_and_a_backup_restore(tmp_path: Path) -> None:
    # The values contain the bytes that Windows would alter in a file opened in text mode.
    written = {b"%03d" % number: b"\r\n\x1a\n%d" % number for number in range(100)}
    backup, restored = tmp_path / "backup.db", tmp_path / "restored é"

    def stored(server: NodeProcess) -> dict[bytes, bytes]:
        with Client(server.endpoint, timeout=PATIENCE_SECONDS) as kv:
            return {key: kv.get(key).value for key in written}

    with NodeProcess(args=["--snapshot-count=15"]) as server:
        with Client(server.endpoint, timeout=PATIENCE_SECONDS) as kv:
            for key, value in written.items():
                kv.put(key, value)
        server.kill()
        # Restart on another port, because Wine sometimes keeps the listening socket of a killed process open.
        server.port = free_port()
        assert stored(server.start()) == written
        backup.write_text("yesterday's")
        assert run(*kvctl(server), "snapshot", "save", str(backup))[0] == 0
        server.stop()
        assert "closed the node" in server.log_tail()
        assert ("not for production" in server.log_tail(1 << 20)) == WINDOWS
    restored.mkdir()
    assert run(*kvctl(server), "snapshot", "restore", str(backup), f"--data-dir={restored}")[0] == 0
    with NodeProcess(data_dir=restored) as server:
        assert stored(server) == written


def test_a_cluster_with_tls_replaces_a_paused_leader() -> None:
    with EmbeddedCluster(3, tls=True) as cluster:
        paused = cluster.leader()
        paused.pause()
        with Client(cluster.leader().endpoint, tls=cluster.tls, timeout=PATIENCE_SECONDS) as kv:
            kv.put("k", "v")
        cluster.restore()
        with Client(paused.endpoint, tls=cluster.tls, timeout=PATIENCE_SECONDS) as kv:
            assert kv.get("k").text == "v"


def test_kvserver_cluster_serves_the_console_and_removes_its_data_on_exit() -> None:
    with running("-m", "kvserver", "cluster", "--size=1") as cluster:
        directory = Path(read_until(cluster, r"(?<=data in ).*(?= \(removed)"))
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        with browser.open(read_until(cluster, r"(?<=in a browser: )\S+"), timeout=PATIENCE_SECONDS) as page:
            assert b"</html>" in page.read()
        assert directory.exists()
    assert cluster.returncode == 0
    assert not directory.exists()


def test_kvctl_watch_prints_leader_election_events_and_exits_when_its_output_pipe_closes(node: EmbeddedNode) -> None:
    with running(*kvctl(node), "watch", "--prefix", "--rev=1", "boss/") as watch:
        with running(*kvctl(node), "elect", "boss", "ada") as elect:
            read_until(elect, "^ada$")
            read_until(watch, "^ada$")
        assert elect.returncode == 0
        read_until(watch, "^DELETE$")
        # Close the pipe early, as `| head` does.
        watch.stdout.close()
        with Client(node.endpoint, timeout=PATIENCE_SECONDS) as kv:
            kv.put("boss/unread", "")
        assert watch.wait(PATIENCE_SECONDS) == EXIT_BY_SIGPIPE


def test_kvctl_lock_passes_streams_and_exit_code_through(node: EmbeddedNode) -> None:
    lock = (*kvctl(node), "lock", "streams", "--")
    program = "import sys; print(input(), sys.argv[1]); sys.exit(3)"
    assert run(*lock, sys.executable, "-c", program, 'a "b"', stdin="typed\n") == (3, 'typed a "b"')
    assert run(*lock, *through_shell(f'"{sys.executable}" -c "print(1, 2)"')) == (0, "1 2")
    assert run(*lock, "no-such-program") == (1, "")


@pytest.mark.parametrize("fate", ["stopped", "killed", "paused"])
def test_kvctl_lock_program_and_its_children_exit_when_the_lock_ends(node: EmbeddedNode, fate: str) -> None:
    parent = (sys.executable, "-c", "import subprocess, sys; subprocess.run([sys.executable, '-c', sys.argv[1]])")
    ttl = 5 if fate == "paused" else 600
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(PATIENCE_SECONDS)
        child = f"import socket; socket.create_connection({listener.getsockname()}).recv(1)"
        with (
            running(*kvctl(node), "lock", f"--ttl={ttl}", fate, "--", *parent, child) as lock,
            listener.accept()[0] as alive,
        ):
            alive.settimeout(PATIENCE_SECONDS)
            if fate == "stopped":
                terminate(lock)
            elif fate == "killed":
                lock.kill()
            else:
                set_paused(lock.pid, True)
            with suppress(ConnectionResetError):
                assert alive.recv(1) == b""
            if fate == "paused":
                set_paused(lock.pid, False)
            assert lock.wait(PATIENCE_SECONDS) != 0
