"""The programs for web frameworks and task queues do what their guides say."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from recipes.discovery.keys import workers_prefix
from recipes.sync import Client, ConfigStore, Registry
from recipes.testing import EmbeddedNode
from tests.examples.frameworks import EXAMPLES, ROOT, program
from tests.support.processes import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.only_warnings]

SECONDS = 60


def environment(node: EmbeddedNode, directory: Path, **others: str) -> dict[str, str]:
    path = os.pathsep.join((str(ROOT), os.environ["PYTHONPATH"]))
    return {**os.environ, "ETCDCTL_ENDPOINTS": node.endpoint, "PYTHONPATH": path, "HOME": str(directory), **others}


def call(url: str, method: str = "GET") -> str:
    with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=SECONDS) as response:
        body: bytes = response.read()
        return body.decode()


def test_fastapi_example_registers_runs_tasks_and_reloads_config(kv_node: EmbeddedNode, tmp_path: Path) -> None:
    pytest.importorskip("fastapi")
    pytest.importorskip("uvicorn")
    port = free_port()
    address = f"127.0.0.1:{port}"
    env = environment(kv_node, tmp_path, PORT=str(port))
    with Client(kv_node.endpoint) as kv, Registry(kv).discover("greeter") as greeters:
        with program(tmp_path, "uvicorn", "examples.frameworks.fastapi_service:app", f"--port={port}", env=env):
            greeters.wait_for(lambda view: [each.address for each in view.available] == [address], timeout=SECONDS)
            assert call(f"http://{address}/greet/ada") == '"hello, ada"'
            until(lambda: kv.get("guests/ada"), "the task did not run")
            ConfigStore(kv, "config/greeter").publish('{"greeting": "good evening"}')
            until(lambda: call(f"http://{address}/greet/ada") == '"good evening, ada"')
        assert not kv.range("services/greeter/", prefix=True).first


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "command"),
    [
        ("aiohttp", "examples.frameworks.aiohttp_service"),
        ("litestar", "uvicorn examples.frameworks.litestar_service:app --port={port}"),
    ],
)
def test_aiohttp_and_litestar_examples_register_and_keep_serving_while_they_drain(
    kv_node: EmbeddedNode, tmp_path: Path, framework: str, command: str
) -> None:
    pytest.importorskip(framework)
    port = free_port()
    address = f"127.0.0.1:{port}"
    env = environment(kv_node, tmp_path, PORT=str(port))
    with (
        Client(kv_node.endpoint) as kv,
        kv.watch(f"services/greeter/{address}") as changes,
        program(tmp_path, *command.format(port=port).split(), env=env) as server,
    ):
        assert json.loads(changes.next(SECONDS).value)["status"] == "up"
        assert call(f"http://{address}/greet/ada") == "hello, ada"
        server.terminate()
        assert json.loads(changes.next(SECONDS).value)["status"] == "draining"
        assert call(f"http://{address}/greet/ada") == "hello, ada"
        server.wait(SECONDS)
        assert kv.get(f"services/greeter/{address}") is None


def test_flask_under_gunicorn_stays_up_during_a_reload_and_drains_at_sigterm(
    kv_node: EmbeddedNode, tmp_path: Path
) -> None:
    pytest.importorskip("flask")
    pytest.importorskip("gunicorn")
    port = free_port()
    address = f"127.0.0.1:{port}"
    shutil.copy(EXAMPLES / "flask_service.py", tmp_path / "shop.py")
    shutil.copy(EXAMPLES / "gunicorn.conf.py", tmp_path)
    arguments = ["shop:app", f"--bind={address}", "--workers=2", "--preload"]
    with Client(kv_node.endpoint) as kv, kv.watch(f"services/shop/{address}") as changes:

        def workers() -> set[str]:
            return {each.key for each in kv.range(workers_prefix("shop", address), prefix=True)}

        with program(tmp_path, "gunicorn", *arguments, env=environment(kv_node, tmp_path, PORT=str(port))) as master:
            until(lambda: len(workers()) == 2)
            left = [call(f"http://{address}/buy/pen", "POST") for _ in range(4)]
            assert left == ["99 left", "98 left", "97 left", "96 left"]
            old = workers()
            master.send_signal(signal.SIGHUP)
            until(lambda: len(now := workers()) == 2 and now.isdisjoint(old))
            reloaded = kv.range("services/", prefix=True).revision
        statuses = []
        while (change := changes.next(SECONDS)).is_put:
            statuses.append((change.revision > reloaded, json.loads(change.value).get("status", "up")))
        assert {status for is_stopping, status in statuses if not is_stopping} == {"up"}
        assert statuses[-1] == (True, "draining")


def test_django_view_enqueues_a_task_that_the_worker_runs(kv_node: EmbeddedNode, tmp_path: Path) -> None:
    pytest.importorskip("django")
    env, module = environment(kv_node, tmp_path), "examples.frameworks.django_service"
    request = "from django.test import Client; print(Client().get('/invoice/7', headers={'host': '127.0.0.1'}).text)"
    view = [sys.executable, "-c", f"import {module}; {request}"]
    assert subprocess.check_output(view, env=env, text=True, timeout=SECONDS) == "queued\n"
    with Client(kv_node.endpoint) as kv:
        assert kv.get("invoices/7") is None
        with program(tmp_path, module, "worker", env=env) as worker:
            until(lambda: kv.get("invoices/7"), "the task did not run")
    assert worker.returncode == 0


def test_django_check_does_not_contact_the_cluster() -> None:
    pytest.importorskip("django")
    with socket.create_server(("127.0.0.1", 0)) as cluster:
        env = {**os.environ, "KVCTL_ENDPOINTS": f"127.0.0.1:{cluster.getsockname()[1]}"}
        command = [sys.executable, "-m", "examples.frameworks.django_service", "check"]
        assert "no issues" in subprocess.check_output(command, cwd=ROOT, env=env, text=True, timeout=SECONDS)
        cluster.setblocking(False)
        with pytest.raises(BlockingIOError):
            cluster.accept()


def test_celery_example_loses_no_balance_update_with_concurrent_workers(kv_node: EmbeddedNode, tmp_path: Path) -> None:
    pytest.importorskip("celery")
    env = environment(kv_node, tmp_path, BROKER="filesystem://")
    # Celery's file system broker keeps its messages in these folders.
    folders = {f"data_folder_{way}": str(tmp_path) for way in ("in", "out")}
    (tmp_path / "here.py").write_text(
        f"from examples.frameworks.celery_tasks import app, charge\napp.conf.broker_transport_options = {folders}\n"
    )
    send = "from here import charge; [charge.delay('ada', 5) for _ in range(6)]"
    subprocess.run([sys.executable, "-c", send], cwd=tmp_path, env=env, timeout=SECONDS, check=True)
    worker = ["--app=here", "worker", "--concurrency=3", "--without-gossip", "--without-mingle", "--loglevel=warning"]
    with (
        Client(kv_node.endpoint) as kv,
        kv.watch("balances/ada") as balances,
        program(tmp_path, "celery", *worker, env=env),
    ):
        assert [balances.next(SECONDS).text for _ in range(6)] == ["5", "10", "15", "20", "25", "30"]
