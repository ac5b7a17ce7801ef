"""What blocking code may expect of the recipes' threads: callbacks, signals, interrupts."""

from __future__ import annotations

import asyncio
import contextvars
import os
import signal
import subprocess
import sys
import threading
import time
from subprocess import PIPE

import pytest

import recipes
from recipes._runtime.event_loops import thread_pool
from recipes.sync import Client, Lock, Registry, Session, SessionState
from recipes.sync._user_functions import THREADS_MAX
from recipes.sync.bridge import as_handler, as_listener, run
from tests.support.platforms import needs_signals
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.slow

SECONDS = 60


def test_hung_blocking_listener_does_not_delay_other_listeners() -> None:
    hang, told = threading.Event(), threading.Event()
    slow = as_listener(lambda: hang.wait(SECONDS))
    for _ in range(3):
        slow()
    as_listener(told.set)()
    assert told.wait(SECONDS)
    hang.set()


def test_listener_calls_are_ordered_and_never_concurrent() -> None:
    functions = 3 * THREADS_MAX
    told: list[list[int]] = [[] for _ in range(functions)]
    busy = [threading.Lock() for _ in range(functions)]
    done = threading.Semaphore(0)

    def note(function: int, number: int) -> None:
        assert busy[function].acquire(blocking=False)
        told[function].append(number)
        busy[function].release()
        done.release()

    listeners = [as_listener(lambda number, function=function: note(function, number)) for function in range(functions)]
    for number in range(50):
        for listener in listeners:
            listener(number)
    for _ in range(50 * functions):
        assert done.acquire(timeout=SECONDS)
    assert told == [list(range(50))] * functions


def test_blocking_handlers_reuse_a_thread_but_not_its_context_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_pool, "IDLE_SECONDS", SECONDS)
    tenant = contextvars.ContextVar("tenant", default="")

    def handle() -> tuple[threading.Thread, str]:
        before = tenant.get()
        tenant.set("shop")
        return threading.current_thread(), before

    assert len({run(as_handler(handle)()) for _ in range(20)}) == 1
    monkeypatch.setattr(thread_pool, "IDLE_SECONDS", 0.001)
    thread, _ = run(as_handler(handle)())
    thread.join(SECONDS)
    assert not thread.is_alive()


def test_blocking_handler_inherits_no_lock_from_the_previous_handler(client: Client) -> None:
    lock = Lock(client, "jobs", ttl=60, reentrant=True)
    assert run(as_handler(lambda: lock.try_acquire() is not None and lock.held is not None)())
    assert run(as_handler(lock.try_acquire)()) is None
    assert lock.release()


@pytest.mark.parametrize("reentrant", [True, False])
def test_asyncio_tasks_inside_a_blocking_handler_are_separate_lock_holders(
    endpoint: str, namespace: str, reentrant: bool
) -> None:
    async def contend() -> None:
        async with recipes.Client(endpoint, namespace=namespace, timeout=SECONDS) as kv:
            lock = recipes.Lock(kv, "ledger", ttl=60, reentrant=reentrant)
            async with lock:
                assert await asyncio.create_task(lock.try_acquire()) is None

    run(as_handler(lambda: asyncio.run(contend()))())


def test_threads_that_copy_a_handlers_context_are_separate_lock_holders(client: Client) -> None:
    lock = Lock(client, "ledger", ttl=60, reentrant=True)

    def handle() -> None:
        with lock as held:
            assert lock.held == held
            assert asyncio.run(asyncio.to_thread(lock.try_acquire)) is None

    run(as_handler(handle)())


def test_blocking_handler_inherits_no_thread_locals_from_a_failed_handler() -> None:
    local = threading.local()

    def fail() -> None:
        local.connection = "broken"
        raise ConnectionError

    with pytest.raises(ConnectionError):
        run(as_handler(fail)())
    assert run(as_handler(lambda: dict(vars(local)))()) == {}


def test_handler_thread_pool_starts_every_handler_even_while_idle_threads_are_exiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(thread_pool, "IDLE_SECONDS", 0.0005)
    meet = as_handler(threading.Barrier(20, timeout=SECONDS).wait)

    async def together() -> list[int]:
        return await asyncio.gather(*(meet() for _ in range(20)))

    for _ in range(20):
        assert sorted(run(together())) == list(range(20))


EARLY_EXIT_FUNCTION = """
import atexit
atexit.register(lambda: run(asyncio.sleep(0)))

import asyncio
from recipes._runtime.event_loops.background import lease_loop
from recipes.sync.bridge import run
lease_loop()
run(asyncio.sleep(0))
"""


@pytest.mark.processes
def test_call_from_an_exit_function_that_runs_after_the_cleanup_names_the_remedy() -> None:
    ended = subprocess.run([sys.executable, "-c", EARLY_EXIT_FUNCTION], capture_output=True, text=True, timeout=SECONDS)
    assert "register an atexit function that calls them after importing recipes.sync" in ended.stderr


def test_slow_listener_does_not_delay_loss_notification(client: Client) -> None:
    hang, lost = threading.Event(), threading.Event()
    with Registry(client).discover("web") as view, Session(client, ttl=60) as session:
        seen = threading.Event()
        view.on_change(lambda change: (seen.set(), hang.wait(SECONDS)))
        session.add_listener(lambda state: lost.set() if state is SessionState.LOST else None)
        with Registry(client).register("web", "a:1", ttl=60):
            assert seen.wait(SECONDS)
            session.close()
            assert lost.wait(SECONDS)
        hang.set()


INTERRUPTED_EVERYWHERE = """
import sys
from recipes.sync import Client, Lock

looks = 0

def look(frame, event, argument):  # stands for a signal's handler: a tracer interrupts every line
    global looks
    if not frame.f_globals.get("__name__", "").startswith("recipes."):
        return None
    held.check()
    assert not held.lost.is_set()
    looks += 1
    return look

with Client(sys.argv[1], namespace=sys.argv[2]) as kv, Lock(kv, "jobs", ttl=60) as held:
    sys.settrace(look)
    kv.put("k", "v")
    Lock(kv, "other", ttl=60).waiters()
    sys.settrace(None)
    print(looks)
"""


def test_signal_handler_can_read_a_held_locks_state_wherever_it_interrupts(endpoint: str, namespace: str) -> None:
    command = [sys.executable, "-c", INTERRUPTED_EVERYWHERE, endpoint, namespace]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 20


INTERRUPTED = """
import signal, sys, time
from recipes.sync import Client, Lock

signal.signal(signal.SIGINT, signal.default_int_handler)
kv = Client(sys.argv[1], timeout=60)
kv.put("started", "")
print("ready", flush=True)
sys.stdin.readline()
print("calls", flush=True)
try:
    {call}
except KeyboardInterrupt:
    print("interrupted", flush=True)
time.sleep(60)
"""


@pytest.mark.processes
@pytest.mark.parametrize("call", ["kv.put('k', 'v')", "Lock(kv, 'jobs', ttl=60).acquire()"])
@needs_signals
def test_ctrl_c_interrupts_a_blocking_call_to_an_unresponsive_server(call: str) -> None:
    with NodeProcess() as node:
        command = [sys.executable, "-c", INTERRUPTED.format(call=call), node.endpoint]
        with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True, bufsize=1) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            try:
                assert process.stdout.readline() == "ready\n"
                os.kill(node.pid, signal.SIGSTOP)
                process.stdin.write("\n")
                assert process.stdout.readline() == "calls\n"
                # Give the call time to start waiting. If it has not yet, the test only becomes easier to pass.
                time.sleep(0.5)
                sent = time.monotonic()
                process.send_signal(signal.SIGINT)
                assert process.stdout.readline() == "interrupted\n"
                # Without the interrupt, the call would wait a minute for its response.
                assert time.monotonic() - sent < 5
            finally:
                process.kill()
                os.kill(node.pid, signal.SIGCONT)
