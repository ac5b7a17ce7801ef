"""The blocking recipes under gevent's monkey-patching, which needs a process of its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from recipes.sync import Client, Lock
from recipes.testing import EmbeddedNode
from tests.support.platforms import needs_fork

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_fork]


@pytest.mark.parametrize("patch", ["first", "last"])
def test_blocking_api_works_under_gevent_monkey_patching(node: EmbeddedNode, namespace: str, patch: str) -> None:
    pytest.importorskip("gevent")
    program = [sys.executable, "-W", "ignore:Monkey-patching ssl", Path(__file__).with_name("gevent_program.py")]
    done = subprocess.run([*program, node.endpoint, namespace, patch], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    with Client(node.endpoint, namespace=namespace, timeout=30) as kv, Lock(kv, "held at exit", timeout=30):
        pass


PATCHED_TOO_LATE = """
import sys
from gevent import monkey
from recipes.sync import Client, Lock

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
kv.get("a")
monkey.patch_all()
Lock(kv, "a").acquire()
"""


def test_gevent_patching_after_a_client_started_warns_once(node: EmbeddedNode, namespace: str) -> None:
    pytest.importorskip("gevent")
    program = [sys.executable, "-c", PATCHED_TOO_LATE, node.endpoint, namespace]
    done = subprocess.run(program, capture_output=True, text=True, timeout=100)
    assert done.stderr.count("gevent patched this process after a client had started") == 1, done.stderr


FIRST_HUB = """
from gevent import monkey
monkey.patch_all()
from gevent._hub_local import get_hub_if_exists
from recipes._runtime.event_loops.gevent_loops import GreenletLatch

assert get_hub_if_exists() is None
GreenletLatch()
assert get_hub_if_exists() is not None
"""


def test_creating_a_greenlet_latch_initializes_the_calling_threads_gevent_hub() -> None:
    pytest.importorskip("gevent")
    done = subprocess.run([sys.executable, "-c", FIRST_HUB], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr


USED_BEFORE_AND_AFTER_PATCHING = """
import sys
from recipes._runtime.event_loops.background import post
from recipes.sync import Client, Queue
from recipes.sync._user_functions import SerialExecutor
from tests.support.waiting import until

def host_name():
    port = sys.argv[1].rpartition(":")[2]
    with Client(f"localhost:{port}", timeout=30) as kv:
        kv.get(sys.argv[2])

def handler():
    with Client(sys.argv[1], namespace=sys.argv[2], timeout=30) as kv:
        queue = Queue(kv, "mail")
        queue.put("hello")
        queue.run(lambda job: queue.stop())

def listeners(count):
    started = []
    ended = []

    def listen():
        started.append(None)
        until(lambda: len(started) == count)
        ended.append(None)

    for _ in range(count):
        post(SerialExecutor(listen).submit, ())
    until(lambda: len(ended) == count)

handler()
listeners(1)
from gevent import monkey
monkey.patch_all()
from gevent._hub_local import get_hub_if_exists
assert get_hub_if_exists() is not None, "the listeners' threads would race to create the first hub"
listeners(3)
host_name()
handler()
"""


def test_lookups_listeners_and_handlers_work_after_a_late_gevent_patch(node: EmbeddedNode, namespace: str) -> None:
    pytest.importorskip("gevent")
    program = [sys.executable, "-c", USED_BEFORE_AND_AFTER_PATCHING, node.endpoint, namespace]
    done = subprocess.run(program, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr


def run_scenario(node: EmbeddedNode, namespace: str, scenario: str, *unpatched: str) -> None:
    pytest.importorskip("gevent")
    program = [sys.executable, Path(__file__).with_name("gevent_scenarios.py"), node.endpoint, namespace, scenario]
    done = subprocess.run([*program, *unpatched], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("unpatched", ["thread", "thread select", "socket", "select", "time", "queue", "all"])
def test_locks_handlers_and_forks_work_with_partial_gevent_patches(
    node: EmbeddedNode, namespace: str, unpatched: str
) -> None:
    run_scenario(node, namespace, "everyday_use", *unpatched.split())


def test_native_threads_can_use_a_client_before_and_after_greenlets(node: EmbeddedNode, namespace: str) -> None:
    run_scenario(node, namespace, "native_threads")


IDLE_OS_THREADS_AT_EXIT = """
from gevent import monkey
monkey.patch_all()
import atexit
import gevent

sleep = monkey.get_original("time", "sleep")
count_os_threads = monkey.get_original("_thread", "_count")
spawned_calls = monkey.get_original("queue", "SimpleQueue")()

@atexit.register  # before the library's hooks, so that it runs after them
def wait_for_os_threads():
    for _ in range(2000):
        if not count_os_threads():
            return
        sleep(0.01)
    raise AssertionError("a thread is still in its hub")

from recipes._runtime.event_loops import thread_pool

gevent.get_hub()
thread_pool.IDLE_SECONDS = 1000

def handler():
    gevent.spawn(spawned_calls.put, gevent.get_hub().main_hub)  # It runs once its thread is idle.
    return True

for pool in (thread_pool.handler_threads, thread_pool.callback_threads):
    pool.run(handler)
    is_on_main_thread = spawned_calls.get(timeout=60)
    assert not is_on_main_thread
"""


def test_idle_os_threads_under_gevent_end_before_the_interpreter_is_finalized() -> None:
    """A thread that wakes up in its hub after that can crash the process, but whether it does varies between runs."""
    pytest.importorskip("gevent")
    done = subprocess.run([sys.executable, "-c", IDLE_OS_THREADS_AT_EXIT], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")


def test_signal_handler_in_the_gevent_hub_stops_a_queue_and_a_service(node: EmbeddedNode, namespace: str) -> None:
    run_scenario(node, namespace, "stop_in_hub")


def test_call_that_would_deadlock_the_gevent_hub_raises_and_names_the_fix(node: EmbeddedNode, namespace: str) -> None:
    run_scenario(node, namespace, "deadlock_in_hub")


def test_alarm_signals_under_gevent_reach_the_caller_and_later_calls_work(node: EmbeddedNode, namespace: str) -> None:
    run_scenario(node, namespace, "alarms")


def test_exception_injected_into_the_thread_pool_under_gevent_loses_no_handler_or_listener_call(
    node: EmbeddedNode, namespace: str
) -> None:
    run_scenario(node, namespace, "interrupted_pools")


def test_exit_signal_during_a_handler_ends_a_gevent_program(node: EmbeddedNode, namespace: str) -> None:
    run_scenario(node, namespace, "exit_in_handler")


def test_latches_and_wakeups_reach_a_waiting_greenlet() -> None:
    pytest.importorskip("gevent")
    program = [sys.executable, Path(__file__).with_name("gevent_signals.py")]
    done = subprocess.run(program, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
