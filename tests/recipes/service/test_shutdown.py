"""The shutdown coordinator: signals, exit and fork, in real processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from textwrap import dedent, indent

import pytest

from recipes import sync
from recipes.service import shutdown
from recipes.service.process.stop_signals import Interception
from tests.support.platforms import needs_fork, needs_signals
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, multiprocessing, os, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from {package} import Service
from recipes.service import shutdown
from tests.support.waiting import until

svc = Service("shop", namespace="{namespace}", ttl=600, drain=3600)
working = threading.Event()

def say(text):
    os.write(1, f"{{text}}\\n".encode())

@svc.task
def work():
    say("working")
    working.set()
    until(lambda: not svc._runtime.is_claiming)
    say("draining")
    os.read(0, 1)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(say, "finished").result()

def sleep_forever():
    while True:
        time.sleep(0.1)
"""


class Program:
    """A process whose service has one task, which runs until the test lets it finish."""

    def __init__(self, process: subprocess.Popen[str], kv: sync.Client, queue: sync.Queue) -> None:
        self._kv = kv
        self.process = process
        self.queue = queue

    def expect(self, *lines: str) -> None:
        assert sorted(self.process.stdout.readline().strip() for _ in lines) == sorted(lines)

    def signal_during_the_task(self, number: int) -> None:
        self.expect("working")
        self.process.send_signal(number)
        self.expect("draining")

    def finish_the_task(self) -> tuple[list[str], int]:
        output, _ = self.process.communicate("\n", timeout=120)
        stats = self.queue.stats()
        assert (stats.ready, stats.delayed, stats.dead) == (0, 0, 0)
        return output.splitlines(), self.process.returncode

    def expire_abandoned_claim(self) -> None:
        """Check that only the claim of the abandoned task outlives the process, and end its lease."""
        (claim,) = [item for item in self._kv.range("", prefix=True) if item.lease_id]
        assert claim.key.startswith("queues/shop.work/claims/")
        self._kv.revoke_lease(claim.lease_id)


@pytest.fixture
def launch(node, namespace):
    with ExitStack() as stack:
        kv = stack.enter_context(sync.Client(node.endpoint, namespace=namespace, timeout=30))

        def start(body: str, package: str = "recipes.sync", first: str = "") -> Program:
            queue = sync.Queue(kv, "shop.work")
            queue.put({})
            source = first + PRELUDE.format(package=package, namespace=namespace) + dedent(body)
            environ = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint, "KVCTL_COMMAND_TIMEOUT": "30s"}
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            process = stack.enter_context(
                subprocess.Popen([sys.executable, "-c", source], env=environ, text=True, **pipes)
            )
            stack.callback(process.kill)
            return Program(process, kv, queue)

        yield start
        assert not [item.key for item in kv.range("", prefix=True) if item.lease_id], "everything is released"


BLOCKING = "with svc:\n    sleep_forever()"
ASYNC = "async def main():\n    async with svc:\n        await asyncio.Future()\nasyncio.run(main())"
GEVENT = "from gevent import monkey; monkey.patch_all()"


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize(
    ("body", "package", "first"),
    [(BLOCKING, "recipes.sync", ""), (ASYNC, "recipes", ""), (BLOCKING, "recipes.sync", GEVENT)],
    ids=["blocking", "async", "gevent"],
)
def test_unhandled_sigterm_kills_the_process_only_after_running_tasks_finish(launch, body, package, first):
    if first == GEVENT:
        pytest.importorskip("gevent")
    program = launch(body, package, first)
    program.signal_during_the_task(signal.SIGTERM)
    assert program.finish_the_task() == (["finished"], -signal.SIGTERM)


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize(
    ("handler", "body", "package"),
    [
        ("lambda *_: sys.exit(3)", ASYNC, "recipes"),
        ("signal.default_int_handler", ASYNC, "recipes"),
        ("signal.default_int_handler", BLOCKING, "recipes.sync"),
    ],
    ids=["exit", "interrupt", "blocking interrupt"],
)
def test_raising_sigterm_handler_ends_the_program_after_running_tasks_finish(launch, handler, body, package):
    install = f"signal.signal(signal.SIGTERM, {handler})"
    program = launch(f"{install}\ntry:\n{indent(body, '    ')}\nexcept KeyboardInterrupt:\n    sys.exit(3)", package)
    program.signal_during_the_task(signal.SIGTERM)
    assert program.finish_the_task() == (["finished"], 3)


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize(
    ("body", "package"), [("svc.serve()", "recipes.sync"), ("asyncio.run(svc.serve())", "recipes")]
)
def test_serve_calls_the_programs_signal_handler_after_its_shutdown(launch, body, package):
    program = launch(f"signal.signal(signal.SIGTERM, lambda *_: os._exit(3))\n{body}", package)
    program.signal_during_the_task(signal.SIGTERM)
    assert program.finish_the_task() == (["finished"], 3)


CHAINING = """
    svc.start()
    stopping = []
    def on_sigterm(number, frame):
        stopping.append(True)
        previous(number, frame)
    previous = signal.signal(signal.SIGTERM, on_sigterm)
    say("chained")
"""


@needs_signals
@pytest.mark.processes
def test_program_that_chains_sigterm_to_the_service_completes_its_own_shutdown(launch):
    program = launch(f"""{CHAINING}
    shutdown.CHAINED_SECONDS = 3600
    say("ready")
    until(lambda: stopping)
    svc.stop()
    svc.client.put("cleanup", "done")
    say(len(stopping))
    """)
    program.expect("working", "chained", "ready")
    program.process.terminate()
    program.expect("draining")
    assert program.finish_the_task() == (["finished", "1"], 0)


@needs_signals
@pytest.mark.processes
def test_program_that_chains_sigterm_but_never_stops_is_killed_after_its_tasks(launch):
    program = launch(f"""
    shutdown.CHAINED_SECONDS = 0{CHAINING}
    sleep_forever()
    """)
    program.expect("working", "chained")
    program.process.terminate()
    program.expect("draining")
    assert program.finish_the_task() == (["finished"], -signal.SIGTERM)


@pytest.mark.processes
def test_async_service_can_restart_after_its_event_loop_ends_without_stop(launch):
    body = """
        svc = Service("other", namespace=svc.client.namespace.decode(), ttl=600)
        idle = svc.task(name="idle")(lambda: None)
        async def main():
            await svc.start()
            while not await svc.client.range("services.processes/", prefix=True):
                await asyncio.sleep(0.01)
        asyncio.run(main())
        svc.from_thread(idle.enqueue())
        asyncio.run(main())
    """
    assert launch(body, "recipes").process.wait(120) == 0


@needs_fork
@pytest.mark.processes
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_child_forked_in_a_task_handler_exits_when_it_leaves_the_handler(launch, kind):
    body = f"""
        svc = Service("other", namespace=svc.client.namespace.decode(), ttl=600)
        codes = []
        @svc.task
        {kind} render():
            for leave in (lambda: sys.exit(3), lambda: None, lambda: 1 / 0):
                if not (child := os.fork()):
                    return leave()
                codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        async def main():
            async with svc:
                await render.enqueue()
                await asyncio.to_thread(until, lambda: len(codes) == 3)
        asyncio.run(main())
        say(codes)
    """
    program = launch(body, "recipes")
    program.expect("[3, 0, 1]")
    assert program.process.wait(120) == 0


@pytest.mark.processes
@pytest.mark.parametrize("start", ["svc.start()", "threading.Thread(target=svc.start, daemon=True).start()"])
def test_running_tasks_finish_at_interpreter_exit_while_thread_pools_still_work(launch, start):
    program = launch(f"""
        idle_pool = ThreadPoolExecutor(1)
        idle_pool.submit(int)
        {start}
        until(working.is_set)
    """)
    program.expect("working", "draining")
    assert program.finish_the_task() == (["finished"], 0)


@pytest.mark.processes
def test_sigterm_ends_a_blocking_serve_after_running_tasks_finish(launch):
    program = launch("""
        def terminate():
            working.wait()
            signal.raise_signal(signal.SIGTERM)  # also possible on Windows
        threading.Thread(target=terminate).start()
        svc.serve()
    """)
    program.expect("working", "draining")
    assert program.finish_the_task() == (["finished"], 0)


@needs_fork
@pytest.mark.processes
def test_handlers_finish_at_the_exit_of_a_multiprocessing_child(launch):
    program = launch("""
        def main():
            svc.start()
            until(working.is_set)
        child = multiprocessing.get_context("fork").Process(target=main)
        child.start()
        child.join()
    """)
    program.expect("working", "draining")
    assert program.finish_the_task() == (["finished"], 0)


@needs_signals
@pytest.mark.processes
def test_one_sigterm_ends_serve_in_all_services_after_running_tasks_finish(launch):
    body = """
        other = Service("other", namespace=svc.client.namespace.decode(), workers=False)
        other.task(name="idle")(lambda: None)
        async def serve(service):
            await service.serve()
            say("stopped")
        async def main():
            await asyncio.gather(serve(other), serve(svc))
        asyncio.run(main())
    """
    program = launch(body, "recipes")
    program.signal_during_the_task(signal.SIGTERM)
    assert program.finish_the_task() == (["finished", "stopped", "stopped"], 0)


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize(
    ("body", "number", "status"),
    [
        ("svc.serve()", signal.SIGINT, 0),
        (f"shutdown.DUPLICATE_SECONDS = 0\n{BLOCKING}", signal.SIGTERM, -signal.SIGTERM),
    ],
    ids=["serve", "unhandled"],
)
def test_second_stop_signal_ends_the_shutdown_wait_for_a_stuck_thread(launch, body, number, status):
    program = launch(f"signal.signal(signal.SIGINT, signal.default_int_handler)\n{body}")
    program.signal_during_the_task(number)
    program.process.send_signal(number)
    assert program.process.wait(120) == status
    program.expire_abandoned_claim()
    assert program.queue.pop(timeout=60).json() == {}


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize(
    "setup",
    ["shutdown.DUPLICATE_SECONDS = 3600", "shutdown.DUPLICATE_SECONDS = 0; sys.modules['gunicorn.arbiter'] = sys"],
    ids=["soon", "from a master"],
)
def test_service_shutdown_ignores_a_duplicate_sigterm(launch, setup):
    program = launch(f"""
        {setup}
        stopping = []
        signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
        with svc:
            until(lambda: stopping)
            signal.raise_signal(signal.SIGTERM)
            say(len(stopping))
    """)
    program.expect("working")
    program.process.terminate()
    program.expect("draining", "1")
    assert program.finish_the_task() == (["finished"], 0)


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
def test_event_loop_signal_handler_gets_sigterm_only_after_the_drain_delay(launch, runner):
    pytest.importorskip(runner)
    body = f"""
        import socket, {runner}
        port = socket.create_server(("127.0.0.1", 0), backlog=4096)
        svc.register(address="127.0.0.1", port=port.getsockname()[1], check=None, drain=3600)
        view = svc.discover("shop")
        async def main():
            loop, signals = asyncio.get_running_loop(), asyncio.Queue()
            for number in (signal.SIGTERM, signal.SIGUSR1):
                loop.add_signal_handler(number, signals.put_nowait, number.name)
            async with svc:
                await view.wait_for()
                while not working.is_set():
                    await asyncio.sleep(0.01)
                signal.raise_signal(signal.SIGTERM)
                await view.wait_for(lambda view: view.instances[0].status == "draining")
                signal.raise_signal(signal.SIGUSR1)
                assert await signals.get() == "SIGUSR1"
                port.close()  # ends the delay
                assert await signals.get() == "SIGTERM"
            signal.raise_signal(signal.SIGUSR1)
            assert await signals.get() == "SIGUSR1"
        {runner}.run(main())
    """
    program = launch(body, "recipes")
    program.expect("working", "draining")
    assert program.finish_the_task() == (["finished"], 0)


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
def test_service_intercepts_sigterm_again_after_the_loop_resets_its_wakeup_fd(launch, runner):
    pytest.importorskip(runner)
    body = f"""
        import {runner}
        from tests.support.waiting import eventually
        loop, stopping = {runner}.new_event_loop(), asyncio.Event()
        loop.add_signal_handler(signal.SIGTERM, stopping.set)
        loop.run_until_complete(svc.start())
        async def main():
            loop.add_signal_handler(signal.SIGUSR1, int)
            await eventually(shutdown.coordinator.holds_sigterm)
            say("holding")
            await stopping.wait()
            await svc.stop()
        loop.run_until_complete(main())
    """
    program = launch(body, "recipes")
    program.expect("working", "holding")
    program.process.send_signal(signal.SIGTERM)
    program.expect("draining")
    assert program.finish_the_task() == (["finished"], 0)


@needs_signals
@pytest.mark.processes
@pytest.mark.parametrize("runner", ["asyncio", "uvloop"])
def test_event_loop_signal_handler_added_after_service_start_gets_sigterm(launch, runner):
    pytest.importorskip(runner)
    body = f"""
        import {runner}
        async def main():
            loop, stopping = asyncio.get_running_loop(), asyncio.Event()
            loop.add_signal_handler(signal.SIGTERM, int)
            async with svc:
                loop.add_signal_handler(signal.SIGTERM, stopping.set)
                await stopping.wait()
        {runner}.run(main())
    """
    program = launch(body, "recipes")
    program.signal_during_the_task(signal.SIGTERM)
    assert program.finish_the_task() == (["finished"], 0)


@needs_signals
@pytest.mark.processes
def test_interpreter_exit_does_not_hang_on_an_abandoned_handlers_thread_pool(launch):
    program = launch("""
        import atexit
        from recipes.service import shutdown
        shutdown.POOL_SECONDS_MAX = 0
        signal.signal(signal.SIGINT, signal.default_int_handler)
        atexit.register(say, "exit handlers ran")
        ThreadPoolExecutor(1).submit(sleep_forever)
        svc.serve()
    """)
    program.signal_during_the_task(signal.SIGINT)
    program.process.send_signal(signal.SIGINT)
    program.expect("exit handlers ran")
    assert program.process.wait(120) == 1
    program.expire_abandoned_claim()


@needs_fork
@pytest.mark.processes
def test_child_forked_in_a_task_handler_can_be_terminated_immediately(launch):
    program = launch("""
        signal.signal(signal.SIGTERM, lambda *_: None)  # as a server does
        codes = []
        @svc.task
        def render():
            for _ in range(5):
                child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(30,))
                child.start()
                child.terminate()
                child.join()
                codes.append(child.exitcode)
        with svc:
            render.enqueue()
            until(lambda: len(codes) == 5 and working.is_set())
            assert codes == [-signal.SIGTERM] * 5
    """)
    program.expect("working", "draining")
    assert program.finish_the_task() == (["finished"], 0)


@needs_signals
@pytest.mark.processes
def test_service_keeps_a_native_gevent_sigterm_handler_working(launch):
    pytest.importorskip("gevent")
    body = """
        import gevent, gevent.event
        stopping = gevent.event.Event()
        gevent.signal_handler(signal.SIGTERM, stopping.set)
        with svc:
            stopping.wait()
    """
    program = launch(body, first=GEVENT)
    program.signal_during_the_task(signal.SIGTERM)
    assert program.finish_the_task() == (["finished"], 0)


@pytest.fixture
def svc(node, namespace):
    service = sync.Service("shop", endpoints=node.endpoint, namespace=namespace)
    service.task(name="idle")(lambda: None)
    return service


def test_signal_handlers_are_restored_after_the_last_service_stops(svc, node):
    before = [signal.getsignal(number) for number in shutdown.STOP_SIGNALS]
    with svc:
        with sync.Service("other", endpoints=node.endpoint, workers=False):
            pass
        assert isinstance(signal.getsignal(signal.SIGTERM), Interception)
    assert [signal.getsignal(number) for number in shutdown.STOP_SIGNALS] == before


def test_a_ctrl_c_that_the_application_handles_starts_no_shutdown(svc):
    interrupts = []
    handled = threading.Event()
    task = svc.task(name="later")(lambda: handled.set())
    previous = signal.signal(signal.SIGINT, lambda *_: interrupts.append(True))
    try:
        with svc:
            signal.raise_signal(signal.SIGINT)
            signal.raise_signal(signal.SIGINT)
            task.enqueue()
            assert svc._runtime.is_claiming
            assert handled.wait(60)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert len(interrupts) == 2


@needs_signals
@pytest.mark.processes
def test_second_ctrl_c_interrupts_a_service_stop_called_by_the_application(launch):
    program = launch("""
        stopping = []
        signal.signal(signal.SIGINT, lambda *_: stopping.append(True))
        with svc:
            until(lambda: stopping)
    """)
    program.signal_during_the_task(signal.SIGINT)
    program.process.send_signal(signal.SIGINT)
    assert program.process.wait(120) == 0
    program.expire_abandoned_claim()
    assert program.queue.pop(timeout=60).json() == {}


def test_a_start_that_fails_leaves_the_service_stopped(node):
    service = sync.Service("shop", endpoints=node.endpoint, ttl=0)
    service.task(name="idle")(lambda: None)
    for _ in range(2):
        with pytest.raises(ValueError, match="ttl"):
            service.start()


def test_serve_off_the_main_thread_warns_about_sigterm_and_ends_on_stop(svc, caplog):
    previous = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    serving = threading.Thread(target=svc.serve)
    try:
        serving.start()
        until(lambda: svc._runtime.is_claiming)
        svc.stop()
        serving.join()
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert "SIGTERM will kill running handlers" in caplog.text


def test_service_serve_waits_for_a_handler_spawned_thread_that_called_stop(svc, monkeypatch):
    monkeypatch.setattr("recipes.sync.service.STOPPER_SECONDS_MAX", 60)
    reports = []

    def stop():
        svc.stop()
        reports.append(svc.client.get("missing", timeout=30))

    svc.task(name="last")(lambda: threading.Thread(target=stop).start()).enqueue()
    svc.serve()
    assert reports == [None]


def test_service_warns_in_a_uvicorn_worker_with_a_request_limit(svc, caplog):
    uvicorn = pytest.importorskip("uvicorn")

    class Server(uvicorn.Server):
        async def serve(self, sockets=None):
            with svc:
                pass

    Server(uvicorn.Config(None, limit_max_requests=100, log_config=None, loop="asyncio")).run()
    assert "with --limit-max-requests, a worker" in caplog.text
