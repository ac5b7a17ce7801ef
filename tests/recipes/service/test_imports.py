"""A service imports only the recipes that it declares, and does so before they run."""

from __future__ import annotations

import inspect
import json
import subprocess
import sys
import typing

import pytest

import recipes
import recipes.sync
from tests.support.platforms import needs_signals

pytestmark = pytest.mark.slow

ONE_LOCK = """
import json, sys
before = set(sys.modules)
from recipes.sync import Service

with Service("script", endpoints=sys.argv[1], namespace=sys.argv[2]).lock("once"):
    print(json.dumps(sorted(set(sys.modules) - before)))
"""

RECORD_IMPORTS = """
import asyncio, atexit, json, os, signal, sys, threading

before = set()
atexit.register(lambda: print(json.dumps(sorted(set(sys.modules) - before))))  # runs after the library's exit hooks
"""

UNDECLARED_CALLS = """
from recipes.sync import Service

svc = Service("script", endpoints=sys.argv[1], namespace=sys.argv[2])

def on_signal(*_):
    with svc.lock("once"), svc.lock("twice", limit=2):
        svc.publish("events", {"reason": "signal"}, key="one", id="first")
    assert svc.limit("login", 5, per=60).allow("ada")
    assert svc.workers() == []
    svc.client.put("key", "value")

signal.signal(signal.SIGTERM, on_signal)
before.update(sys.modules)
signal.raise_signal(signal.SIGTERM)
"""

SHUTDOWN = """
from dataclasses import dataclass
from {package} import Fire, Leadership, Service
from tests.support.waiting import until

@dataclass
class Settings:
    price: int = 1

svc = Service("shop", endpoints=sys.argv[1], namespace=sys.argv[2])
svc.config("settings", Settings, default=Settings())
svc.discover("payments")
svc.register(address="127.0.0.1:1", check=None, drain=0)
running = threading.Semaphore(0)
call = getattr(svc, "from_thread", lambda result: result)

def work_through_the_shutdown():
    running.release()
    until(lambda: svc.health().draining)
    with svc.lock("last"):
        call(svc.publish("farewells", Settings()))
        call(later.enqueue(1))
    raise RuntimeError("the last attempt fails")

@svc.task
def later(number: int) -> None: ...

@svc.task
def task() -> None:
    work_through_the_shutdown()

@svc.subscribe("orders", max_tries=1, on_dead_letter=lambda letter: None)
def subscription(order: str) -> None:
    work_through_the_shutdown()

@svc.cron(1)
def cron(fire: Fire) -> None:
    work_through_the_shutdown()

@svc.leader("planner")
def leader(leadership: Leadership) -> None:
    call(task.enqueue())
    call(svc.publish("orders", "1"))
    work_through_the_shutdown()

def terminate():
    for _ in range(4):
        running.acquire()
    before.update(sys.modules)
    os.kill(os.getpid(), signal.SIGTERM)

threading.Thread(target=terminate, daemon=True).start()
serving = svc.serve(register=True)
if serving is not None:
    asyncio.run(serving)
"""


def modules_printed_by(program: str, endpoint: str, namespace: str) -> list[str]:
    command = [sys.executable, "-c", program, endpoint, namespace]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.processes
def test_script_that_takes_a_lock_imports_no_other_declared_recipe(node, namespace):
    loaded = modules_printed_by(ONE_LOCK, node.endpoint, namespace)
    unused = (
        "pydantic",
        "yaml",
        "recipes.config",
        "recipes.discovery",
        "recipes.jobs",
        "recipes.pubsub.consumer_group.group_subscriber",
    )
    assert "recipes.locks.lock" in loaded
    assert [name for name in loaded if name.startswith(unused)] == []


@needs_signals
@pytest.mark.processes
def test_calls_that_need_no_declaration_import_nothing_in_a_signal_handler(node, namespace):
    assert modules_printed_by(RECORD_IMPORTS + UNDECLARED_CALLS, node.endpoint, namespace) == []


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize("package", ["recipes", "recipes.sync"])
def test_shutdown_imports_nothing_while_every_kind_of_handler_is_running(node, namespace, package):
    program = RECORD_IMPORTS + SHUTDOWN.replace("{package}", package)
    assert modules_printed_by(program, node.endpoint, namespace) == []


@pytest.mark.parametrize("owner", [recipes.Service, recipes.sync.Service, recipes.Topic])
def test_type_hints_resolve_although_their_modules_load_on_demand(owner):
    members = inspect.getmembers(owner, lambda member: inspect.isfunction(member) or isinstance(member, property))
    for name, member in members:
        # The hints of the httpx methods cannot be resolved, because only type checkers import that optional package.
        if not name.startswith(("_", "httpx")):
            assert "return" in typing.get_type_hints(getattr(member, "fget", member)), name


def test_type_hints_name_the_classes_of_their_own_package():
    for package in (recipes, recipes.sync):
        assert typing.get_type_hints(package.Service.discover)["return"] is package.Discovery
