"""A child of ``multiprocessing`` keeps its locks and registrations until its threads have ended, and no longer."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE
from textwrap import dedent, indent

import pytest

from recipes.sync import Client
from tests.support.platforms import needs_fork
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices, needs_fork]

ROOT = Path(__file__).resolve().parents[3]

PROGRAM = """
import logging, multiprocessing, multiprocessing.util, socket, sys, threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from recipes._runtime.event_loops import background
from recipes.client.transport import keepalive
from recipes.sync import Client, Lock, Service
from tests.support.waiting import until

background.STOP_SECONDS_MAX = keepalive.CLOSE_SECONDS_MAX = 60
endpoint, namespace, method = sys.argv[1:]
kv = Client(endpoint, namespace=namespace, timeout=60)
svc = Service("bank", endpoints=endpoint, namespace=namespace, ttl=600)
ledger = Lock(kv, "ledger", ttl=600)
listener = socket.create_server(("127.0.0.1", 0))
address = "%s:%d" % listener.getsockname()

def is_registered():
    return kv.get("services/bank/" + address) is not None

def register():
    svc.register(address=address, drain=0)
    svc.start()
    until(is_registered)

def report_during_exit():
    until(lambda: threading._SHUTTING_DOWN)
    with Lock(kv, "another", ttl=600):
        print("locked" if ledger.holder() else "unlocked")
        print("registered" if is_registered() else "unregistered")

def target():
    ended = threading.Thread(target=ledger.acquire)  # A lock of the main thread would be left to expire.
    ended.start()
    ended.join()
{body}

if __name__ == "__main__":
    multiprocessing.get_context(method).Process(target=target).start()
"""

Run = Callable[..., list[str]]


@pytest.fixture
def run(client: Client, endpoint: str, tmp_path: Path) -> Run:
    def run(body: str, method: str = "fork") -> list[str]:
        """Return the lines that a child prints. It must have released everything at its end."""
        program = tmp_path / "program.py"
        program.write_text(PROGRAM.format(body=indent(dedent(body), "    ")))
        command = [sys.executable, "-u", "-Wignore:This process", program, endpoint, client.namespace.decode(), method]
        environ = {**os.environ, "PYTHONPATH": str(ROOT)}
        with subprocess.Popen(
            command, env=environ, stdout=PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
        ) as process:
            try:
                output, _ = process.communicate(timeout=SECONDS_MAX)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        assert [item.key for item in client.range("", prefix=True) if item.lease_id] == [], output
        return output.splitlines()

    return run


@pytest.mark.parametrize("method", ["fork", "spawn", pytest.param("forkserver", marks=pytest.mark.release)])
def test_thread_that_outlasts_the_target_keeps_the_lock_and_the_registration(run: Run, method: str) -> None:
    body = """
        register()
        threading.Thread(target=report_during_exit).start()
    """
    assert run(body, method) == ["locked", "registered"]


def test_call_in_a_thread_pool_keeps_the_lock_without_a_service(run: Run) -> None:
    assert run("ThreadPoolExecutor().submit(report_during_exit)") == ["locked", "unregistered"]


def test_exception_of_the_target_is_printed_while_its_thread_still_runs(run: Run) -> None:
    body = """
        threading.Thread(target=report_during_exit).start()
        raise LookupError
    """
    assert run(body)[-3:] == ["LookupError", "locked", "unregistered"]


def test_child_with_a_process_pool_as_a_resource_exits(run: Run) -> None:
    body = """
        pool = svc.resource(ProcessPoolExecutor(1))
        register()
        pool.submit(int).result()
        threading.Thread(target=report_during_exit).start()
    """
    assert run(body) == ["locked", "registered" if sys.version_info >= (3, 13) else "unregistered"]


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="Python itself waits for threads before the finalizers")
def test_resource_can_stop_a_thread_which_keeps_its_locks_until_it_ends(run: Run) -> None:
    body = """
        stopping = threading.Event()

        @svc.resource
        def stop_thread():
            yield
            stopping.set()

        def work():
            with svc.lock("account") as held:
                stopping.wait()
                report_during_exit()
                print("lost" if held.lost.is_set() else "held")

        register()
        threading.Thread(target=work).start()
    """
    assert run(body) == ["locked", "unregistered", "held"]


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="Python itself waits for threads before the finalizers")
def test_finalizer_of_the_application_can_stop_its_thread(run: Run) -> None:
    body = """
        stopping = threading.Event()
        multiprocessing.util.Finalize(None, stopping.set, exitpriority=0)
        threading.Thread(target=stopping.wait).start()
        register()
    """
    assert run(body) == []


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="Python itself waits for threads before the finalizers")
@pytest.mark.parametrize("start", ["threading.Thread(target=work).start()", "ThreadPoolExecutor().submit(work)"])
def test_finalizers_and_daemon_processes_can_stop_a_thread_while_other_processes_run(run: Run, start: str) -> None:
    body = f"""
        global manager, pool
        manager = multiprocessing.Manager()
        pool = ProcessPoolExecutor(1)
        pool.submit(int).result()
        daemon = multiprocessing.Process(target=threading.Event().wait, daemon=True)
        daemon.start()
        stopping = threading.Event()
        multiprocessing.util.Finalize(None, stopping.set, exitpriority=0)

        def work():
            stopping.wait()
            daemon.join()
            report_during_exit()

        register()
        {start}
    """
    # As in a main program, the service deregisters before the exit waits for an executor.
    assert run(body) == ["locked", "unregistered" if "Executor" in start else "registered"]


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="Python itself waits for threads before the finalizers")
def test_child_logs_the_threads_that_keep_its_service_running(run: Run) -> None:
    body = """
        logging.basicConfig()
        logging.getLogger("recipes.service.shutdown").setLevel(logging.INFO)
        register()
        threading.Thread(target=threading.main_thread().join, name="poller").start()
    """
    (line,) = run(body)
    assert line.startswith("INFO:")
    assert "these threads end: poller; if a thread waits for the shutdown, call svc.drain()" in line


def test_drain_in_the_target_ends_a_thread_that_waits_for_the_shutdown(run: Run) -> None:
    body = """
        def work():
            until(lambda: threading._SHUTTING_DOWN and svc.health().draining)
            print("locked" if ledger.holder() else "unlocked")

        logging.basicConfig()
        logging.getLogger("recipes.service.shutdown").setLevel(logging.INFO)
        register()
        threading.Thread(target=work).start()
        svc.drain()
    """
    assert run(body) == ["locked"]


def test_exit_hook_can_use_a_manager_if_the_only_threads_are_those_of_an_idle_pool(run: Run) -> None:
    body = """
        from recipes._runtime.event_loops import child_exit

        global pool
        child_exit.THREAD_POOL_SECONDS_MAX = 60
        shared = multiprocessing.Manager().list(["open"])
        pool = ThreadPoolExecutor()
        pool.submit(int).result()
        child_exit.add_finalizer(lambda: print(shared[0]), priority=1000)
    """
    assert run(body) == ["open"]


def assert_warns_before_python_3_13(lines: list[str]) -> None:
    assert len(lines) == (1 if sys.version_info < (3, 13) else 0), lines
    for line in lines:
        assert re.search(r"closing the queues, pools and managers .* call svc\.stop\(\)", line)


@pytest.mark.parametrize(
    "shared",
    [
        "multiprocessing.Queue(); shared.put(1)",
        pytest.param("multiprocessing.Pool(1)", marks=pytest.mark.release),
        pytest.param("multiprocessing.Manager()", marks=pytest.mark.release),
    ],
)
@pytest.mark.parametrize("declare", ["svc.task(timeout=60)", "svc.subscribe('news', broadcast=True)"])
def test_child_warns_that_its_queues_close_and_keeps_its_handlers(run: Run, declare: str, shared: str) -> None:
    body = f"""
        global shared
        shared = {shared}
        handled = threading.Event()

        @{declare}
        def handle(text: str):
            handled.set()

        def work():
            threading.main_thread().join()
            {"handle.enqueue('late')" if "task" in declare else "svc.publish('news', 'late')"}
            handled.wait()

        svc.start()
        threading.Thread(target=work).start()
        sys.exit(0)
    """
    assert_warns_before_python_3_13(run(body))


RUNNING_JOB = """
    global results
    results = multiprocessing.Queue()

    @svc.task(timeout=60)
    def render():
        results.put("started")
        until(lambda: {ends_when})
        results.put("result")

    svc.start()
    render.enqueue()
    results.get()
    threading.Thread(target=threading.main_thread().join).start()
    {last_step}
"""


def test_child_warns_of_a_job_that_still_runs_after_a_drain(run: Run) -> None:
    body = RUNNING_JOB.format(ends_when="threading._SHUTTING_DOWN", last_step="svc.drain()")
    assert_warns_before_python_3_13(run(body))


def test_stop_in_the_target_delivers_the_result_of_a_running_job_without_a_warning(run: Run) -> None:
    body = RUNNING_JOB.format(ends_when="svc.health().draining", last_step="svc.stop(); print(results.get())")
    assert run(body) == ["result"]


def test_child_with_a_queue_but_no_handlers_does_not_warn(run: Run) -> None:
    body = """
        global results
        results = multiprocessing.Queue()
        results.put(1)
        register()
        threading.Thread(target=threading.main_thread().join).start()
    """
    assert run(body) == []


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="Python itself waits for threads before the finalizers")
def test_child_with_handlers_ends_silently_if_its_thread_waits_for_a_daemon_process(run: Run) -> None:
    body = """
        daemon = multiprocessing.Process(target=threading.Event().wait, daemon=True)
        daemon.start()
        threading.Thread(target=daemon.join).start()
        svc.task(name="render", timeout=60)(lambda: None)
        svc.start()
    """
    assert run(body) == []
