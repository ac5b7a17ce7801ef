"""The programs for web frameworks and task queues serve, find their way into the registry, and keep their promises."""

from __future__ import annotations

import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from recipes.sync import Client, ConfigStore, Registry
from recipes.testing import EmbeddedNode
from tests.support.processes import free_port

pytestmark = pytest.mark.processes

ROOT = Path(__file__).resolve().parents[2]
SECONDS = 60


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"


def environment(node: EmbeddedNode, directory: Path, **others: str) -> dict[str, str]:
    return {**os.environ, "ETCDCTL_ENDPOINTS": node.endpoint, "PYTHONPATH": str(ROOT), "HOME": str(directory), **others}


@contextmanager
def program(directory: Path, module: str, *arguments: str, env: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """A Python program that runs until the end of the body; what it prints is shown when the test fails."""
    process = subprocess.Popen([sys.executable, "-m", module, *arguments], cwd=directory, env=env)
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(SECONDS)
        finally:
            process.kill()


def call(url: str, method: str = "GET") -> str:
    with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=SECONDS) as response:
        body: bytes = response.read()
        return body.decode()


def test_fastapi(kv_node: EmbeddedNode, tmp_path: Path) -> None:
    pytest.importorskip("fastapi")
    pytest.importorskip("uvicorn")
    address = free_address()
    env = environment(kv_node, tmp_path, ADDRESS=address)
    app = ["examples.frameworks.fastapi_service:app", f"--port={address.rpartition(':')[2]}"]
    with Client(kv_node.endpoint) as kv, Registry(kv).discover("greeter") as greeters:
        with program(tmp_path, "uvicorn", *app, env=env):
            greeters.wait_for(lambda view: [each.address for each in view.available] == [address], timeout=SECONDS)
            assert call(f"http://{address}/greet/ada") == '"hello, ada"'
            ConfigStore(kv, "config/greeter").publish('{"greeting": "good evening"}')
            with kv.watch("report") as written:
                assert call(f"http://{address}/report", "POST") == '"written"'
                assert written.next(SECONDS).text == f"by {address}"
            while call(f"http://{address}/greet/ada") != '"good evening, ada"':
                pass
        greeters.wait_for(lambda view: not view.instances, timeout=SECONDS)


def test_flask_under_gunicorn(kv_node: EmbeddedNode, tmp_path: Path) -> None:
    pytest.importorskip("flask")
    pytest.importorskip("gunicorn")
    address = free_address()
    env = environment(kv_node, tmp_path, ADDRESS=address)
    config = str(ROOT / "examples" / "frameworks" / "gunicorn.conf.py")
    arguments = ["--config", config, "examples.frameworks.flask_service:app"]
    with Client(kv_node.endpoint) as kv, Registry(kv).discover("shop") as shops:
        with program(tmp_path, "gunicorn", *arguments, env=env):
            shops.wait_for(lambda view: [each.address for each in view.available] == [address], timeout=SECONDS)
            left = [call(f"http://{address}/buy/pen", "POST") for _ in range(4)]  # by two processes
            assert left == ["99 left", "98 left", "97 left", "96 left"]
            assert [each.id for each in shops.instances] == [address]
        shops.wait_for(lambda view: not view.instances, timeout=SECONDS)


def test_django(kv_node: EmbeddedNode, tmp_path: Path) -> None:
    pytest.importorskip("django")
    env = environment(kv_node, tmp_path)
    command = [sys.executable, "-m", "examples.frameworks.django_service", "migrate_once"]
    outputs = [
        subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=SECONDS, check=True
        ).stdout
        for _ in range(2)
    ]
    assert "Running migrations" in outputs[0]
    assert outputs[1] == "the database is up to date\n"
    ask = "from django.test import Client; print(Client().get('/', headers={'host': 'localhost'}).text)"
    view = [sys.executable, "-c", f"from examples.frameworks import django_service; {ask}"]
    assert (
        subprocess.run(view, env=env, capture_output=True, text=True, timeout=SECONDS, check=True).stdout == "welcome\n"
    )


def test_celery(kv_node: EmbeddedNode, tmp_path: Path) -> None:
    pytest.importorskip("celery")
    env = environment(kv_node, tmp_path, BROKER="filesystem://")
    folders = {f"data_folder_{way}": str(tmp_path) for way in ("in", "out")}  # the broker is a directory
    (tmp_path / "here.py").write_text(
        f"from examples.frameworks.celery_tasks import app, charge\napp.conf.broker_transport_options = {folders}\n"
    )
    send = "from here import charge; [charge.delay('ada', 5) for _ in range(6)]"
    subprocess.run([sys.executable, "-c", send], cwd=tmp_path, env=env, timeout=SECONDS, check=True)
    worker = ["--app=here", "worker", "--concurrency=3", "--without-gossip", "--without-mingle", "--loglevel=warning"]
    with (
        Client(kv_node.endpoint, namespace="shop/") as kv,
        kv.watch("balances/ada") as balances,
        program(tmp_path, "celery", *worker, env=env),
    ):
        assert [balances.next(SECONDS).text for _ in range(6)] == ["5", "10", "15", "20", "25", "30"]
