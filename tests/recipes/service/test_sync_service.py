"""The blocking service, across fork, and under ``kvctl serve``."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from queue import SimpleQueue

import pytest

from recipes.sync import Client, HeldLock, Job, Leadership, Lock, Put, Queue, Registry, Service
from tests.support.platforms import needs_fork, needs_signals

pytestmark = pytest.mark.slow


@dataclass
class Order:
    id: int


def test_sync_service_passes_blocking_context_objects_to_its_handlers(endpoint, namespace):
    svc, events = Service("billing", endpoints=endpoint, namespace=namespace), SimpleQueue()
    settings = svc.config("config/shop", Order, default=Order(1))
    terms = SimpleQueue()

    @svc.task
    @svc.locked("orders/{order.id}")
    def charge(held: HeldLock, job: Job, order: Order):
        assert Lock(svc.client, "orders/7").holder().create_revision == held.fencing_token
        job.ack(then=[Put("charged", str(settings.current.id))])
        svc.publish("events", order)

    @svc.subscribe("events")
    def note(order: Order):
        events.put((order, svc.client.get("charged").text))

    @svc.leader("janitor")
    def lead(leadership: Leadership):
        terms.put("elected")
        with pytest.raises(RuntimeError, match="a handler cannot stop"):
            svc.stop()
        leadership.revoked.wait()
        terms.put(("revoked", svc.client.txn(when=[leadership.guard()], then=[Put("last", "word")]).succeeded))

    with svc:
        assert isinstance(charge.enqueue(Order(7)), str)
        assert events.get(timeout=60) == (Order(7), "1")
        assert terms.get(timeout=60) == "elected"
    assert terms.get_nowait() == ("revoked", True), "the leadership is held until the handler returns"


def test_blocking_service_dead_letter_callbacks_receive_job_and_message_keys_and_headers(endpoint, namespace):
    svc, letters = Service("billing", endpoints=endpoint, namespace=namespace), SimpleQueue()

    def refund(item):
        letters.put((item.json(), item.headers, svc.client.get("paid").text))

    @svc.task(max_tries=1, on_dead_letter=refund)
    def ship(order: int):
        raise OSError("out of stock")

    @svc.subscribe("events", on_dead_letter=lambda letter: letters.put((letter.message.key, letter.message.headers)))
    def note(order: Order): ...

    with svc:
        svc.client.txn(then=[Put("paid", "7"), ship.options(headers={"tenant": "acme"}).prepare(7)])
        assert letters.get(timeout=60) == ({"order": 7}, {"tenant": "acme"}, "7")
        svc.client.txn(then=[svc.prepare_publish("events", "invalid", key="7", id="once")])
        assert letters.get(timeout=60) == ("7", {})
        svc.publish("events", "invalid", headers={"tenant": "acme"})
        assert letters.get(timeout=60) == (None, {"tenant": "acme"})


FORKS = """
import asyncio, os, queue, threading
from recipes.sync import Service, bridge
svc, ran = Service("mail"), queue.SimpleQueue()

@svc.task
def send(sender: int):
    ran.put((sender, os.getpid()))

def in_child(work):
    if not (child := os.fork()):
        work()
        svc.stop()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    return child

def with_own_handlers():
    svc.start()
    svc.task(name="own")(lambda: ran.put("own")).enqueue()
    assert ran.get(timeout=60) == "own"

svc.start()
child = in_child(lambda: send.enqueue(os.getpid()))
assert ran.get(timeout=60) == (child, os.getpid())
in_child(with_own_handlers)

def after_the_main_thread():
    threading.main_thread().join()
    bridge.run(asyncio.to_thread(int))  # as for a DNS lookup, or the validation of settings
    send.enqueue(0)
    print(ran.get(timeout=60) == (0, os.getpid()))

threading.Thread(target=after_the_main_thread).start()
"""


@needs_fork
@pytest.mark.processes
def test_forked_child_of_a_service_can_enqueue_but_runs_handlers_only_after_its_own_start(node):
    environ = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint, "KVCTL_COMMAND_TIMEOUT": "30s"}
    output = subprocess.check_output([sys.executable, "-c", FORKS], env=environ, text=True, timeout=200)
    assert output == "True\n", "the parent's handlers still run, even after its main thread has ended"


WORKER = """
import atexit, pathlib, sys
from {package} import Service
svc = Service("shop", namespace="{namespace}", workers=False)
svc.register(address="10.0.0.5:80", check=None)
other = 7
atexit.register(print, "exit handlers ran")

@svc.task
def work():
    print("working", flush=True)
    sys.stdin.readline()
"""


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize("package", ["recipes", "recipes.sync"])
def test_kvctl_serve_finishes_running_handlers_at_sigterm(node, namespace, tmp_path, package):
    (tmp_path / "shop.py").write_text(WORKER.format(package=package, namespace=namespace))
    command = [sys.executable, "-m", "recipes.ctl", "serve", "shop:svc", f"--endpoints={node.endpoint}"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with Client(node.endpoint, namespace=namespace, timeout=30) as kv:
        Queue(kv, "shop.work").put({})
        with subprocess.Popen(command, cwd=tmp_path, text=True, **pipes) as process:
            try:
                assert process.stdout.readline() == "working\n"
                with Registry(kv).discover("shop") as view:
                    assert view.instances == ()
                process.send_signal(signal.SIGTERM)
                assert any("waiting up to 30 s" in line for line in process.stderr)
                assert process.communicate("\n", timeout=60)[0] == "exit handlers ran\n"
            finally:
                process.kill()
        assert process.returncode == 0
        assert Queue(kv, "shop.work").stats().ready == 0


@pytest.mark.processes
@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("shop", "kvctl serve shop.orders:svc"),
        ("shops:svc", "cannot import shops"),
        ("shop:other", "did you mean shop:svc?"),
    ],
)
def test_kvctl_serve_fails_with_an_explanation_for_an_invalid_target(tmp_path, target, message):
    (tmp_path / "shop.py").write_text(WORKER.format(package="recipes", namespace=""))
    command = [sys.executable, "-m", "recipes.ctl", "serve", target]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode
    assert message in done.stderr


def test_lifespan_of_a_blocking_service_names_the_import_to_use() -> None:
    with pytest.raises(AttributeError, match=r"import Service from recipes instead of recipes\.sync"):
        _ = Service("shop").lifespan
