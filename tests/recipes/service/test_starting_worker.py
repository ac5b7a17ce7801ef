"""A server's worker waits for its settings. ``tests/campaigns/frameworks/outage.py`` runs the real servers."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import signal
import sys
import traceback
import types
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from recipes import ClientError, Service, sync
from recipes.service.process import application_server, starting_worker
from recipes.service.shutdown import Coordinator
from recipes.testing import EmbeddedNode
from tests.support.platforms import needs_signals
from tests.support.processes import free_port, refusing_port
from tests.support.virtual_time import elapsed, in_virtual_time
from tests.support.waiting import eventually

WAITS = "service shop waits for its settings"


@dataclass
class Settings:
    size: int = 1


def module_with(monkeypatch: pytest.MonkeyPatch, name: str, kind: str, **attributes: object) -> Any:
    """Return an object of a server's module, whose ``run`` calls a function with that module on the stack."""
    module = types.ModuleType(name)
    exec(f"class {kind}:\n    def run(self, function): return function()", vars(module))
    monkeypatch.setitem(sys.modules, name, module)
    server = getattr(module, kind)()
    vars(server).update(attributes)
    return server


@pytest.fixture(autouse=True)
def _restore_log_filters(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in starting_worker._LIFESPAN_LOGGERS:
        monkeypatch.setattr(logging.getLogger(name), "filters", [])


@pytest.fixture
def gunicorn(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(starting_worker, "HEARTBEAT_SECONDS", 0.01)
    beats: list[None] = []
    settings = types.SimpleNamespace(workers=1)
    options = {"booted": False, "beats": beats, "notify": lambda: beats.append(None)}
    return module_with(monkeypatch, "gunicorn.workers.base", "Worker", age=1, cfg=settings, **options)


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Callable[[Any], Any]:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "50ms")

    def create(kind: Any) -> Any:
        svc = kind("shop", endpoints=f"127.0.0.1:{free_port()}")
        svc.config("c", Settings, default=Settings())
        return svc

    return create


def test_waiting_worker_reports_to_gunicorn_and_its_own_stop_ends_only_the_wait(
    gunicorn: Any, service: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        svc = service(Service)
        starting = asyncio.create_task(svc.start())
        await eventually(lambda: WAITS in caplog.text and len(gunicorn.beats) > 1)
        await svc.stop()
        await starting

    gunicorn.run(lambda: asyncio.run(main()))


def test_worker_that_has_read_its_settings_leaves_a_signal_to_its_server(
    gunicorn: Any, node: EmbeddedNode, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> bool:
        svc = Service("shop", endpoints=node.endpoint, namespace=namespace)
        svc.config("c", Settings, default=Settings())
        async with svc:
            return svc.health().started

    monkeypatch.setattr(Coordinator, "is_signalled", True)
    assert gunicorn.run(lambda: asyncio.run(main()))


def test_replacement_worker_is_ready_although_it_cannot_register(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        unreachable = f"127.0.0.1:{refusing_port()}"
        svc = Service("shop", endpoints=unreachable)
        svc.register(address=unreachable, check=None, drain=0)
        async with svc:
            await eventually(lambda: svc.health().ready)

    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "50ms")
    monkeypatch.setattr("recipes.service.runtime.is_replacement_worker", lambda: True)
    asyncio.run(main())


def test_start_during_a_request_fails(gunicorn: Any, service: Any) -> None:
    gunicorn.booted = True
    with pytest.raises(ClientError):
        gunicorn.run(service(sync.Service).start)


def test_asgi_worker_of_gunicorn_exits_before_its_lifespan_times_out(
    gunicorn: Any, service: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    gunicorn.booted = True
    asgi = module_with(monkeypatch, "gunicorn.workers.gasgi", "ASGIWorker")
    monkeypatch.setattr(starting_worker, "GUNICORN_LIFESPAN_SECONDS", 0.1)
    with pytest.raises(SystemExit) as caught:
        gunicorn.run(lambda: asgi.run(lambda: asyncio.run(service(Service).start())))
    assert not caught.value.code


@pytest.mark.parametrize("change", [{"alive": False}, {"ppid": -1}], ids=["stopped", "orphaned"])
@pytest.mark.parametrize("kind", [Service, sync.Service])
def test_worker_exits_if_gunicorn_was_stopped_or_killed_during_the_import(
    gunicorn: Any, service: Any, change: dict[str, object], kind: Any
) -> None:
    vars(gunicorn).update(change)
    svc = service(kind)
    with pytest.raises(SystemExit) as caught:
        gunicorn.run(lambda: asyncio.run(svc.start()) if kind is Service else svc.start())
    assert not caught.value.code


@pytest.mark.parametrize(
    ("module", "kind", "flag"),
    [("uvicorn.server", "Server", "should_exit"), ("granian.server.common", "AbstractServer", "interrupt_signal")],
)
def test_worker_must_exit_once_its_server_has_noted_a_signal(
    monkeypatch: pytest.MonkeyPatch, module: str, kind: str, flag: str
) -> None:
    server = module_with(monkeypatch, module, kind, **{flag: False})
    worker = server.run(lambda: starting_worker.StartingWorker(is_blocking=False))
    assert not worker.must_exit
    setattr(server, flag, True)
    assert worker.must_exit


def test_worker_must_exit_if_the_master_that_spawned_it_is_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    master = types.SimpleNamespace(is_alive=lambda: True)
    monkeypatch.setattr("multiprocessing.process.parent_process", lambda: master)
    worker = starting_worker.StartingWorker(is_blocking=False)
    assert not worker.must_exit
    master.is_alive = lambda: False
    assert worker.must_exit


def test_blocking_start_in_a_lifespan_ends_the_loop_at_a_signal(
    gunicorn: Any, service: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lifespan() -> None:
        with pytest.raises(SystemExit):
            service(sync.Service).start()
        await asyncio.sleep(0)
        raise AssertionError("the server has noticed a failed start")

    async def end_the_wait(*_: object) -> None: ...

    monkeypatch.setattr(starting_worker.StartingWorker, "keep_alive", end_the_wait)
    monkeypatch.setattr(Coordinator, "is_signalled", True)
    with pytest.raises(SystemExit):
        gunicorn.run(lambda: asyncio.run(lifespan()))


@pytest.mark.parametrize(
    ("server", "is_child", "is_started", "waits"),
    [
        ("uvicorn", True, False, True),
        ("uvicorn", True, True, False),
        ("uvicorn", False, False, False),
        ("granian", True, False, True),
        ("hypercorn", True, False, False),
        ("celery", True, False, False),
    ],
)
def test_only_a_worker_that_does_not_serve_yet_waits(
    monkeypatch: pytest.MonkeyPatch, server: str, is_child: bool, is_started: bool, waits: bool
) -> None:
    monkeypatch.setattr(application_server, "is_worker_process", lambda: is_child)
    # An application may import a server that does not run it, as Quart imports hypercorn.
    for name in ("uvicorn", "granian", "hypercorn"):
        monkeypatch.setitem(sys.modules, name, types.ModuleType(name))
    caller = module_with(monkeypatch, f"{server}.server", "Server", started=is_started)
    assert caller.run(application_server.is_starting_worker) is waits


@pytest.mark.parametrize(("age", "is_replacement"), [(1, False), (2, False), (3, True)])
def test_gunicorn_worker_is_a_replacement_if_its_number_exceeds_the_worker_count(
    gunicorn: Any, age: int, is_replacement: bool
) -> None:
    gunicorn.cfg.workers = 2
    gunicorn.age = age
    assert gunicorn.run(application_server.is_replacement_worker) is is_replacement


@pytest.mark.parametrize(
    ("process", "is_replacement"), [("MainProcess", False), ("SpawnProcess-2", False), ("SpawnProcess-3", True)]
)
def test_uvicorn_worker_is_a_replacement_if_its_number_exceeds_the_worker_count(
    monkeypatch: pytest.MonkeyPatch, process: str, is_replacement: bool
) -> None:
    monkeypatch.setattr(multiprocessing.current_process(), "name", process)
    uvicorn = module_with(monkeypatch, "uvicorn.server", "Server", config=types.SimpleNamespace(workers=2))
    assert uvicorn.run(application_server.is_replacement_worker) is is_replacement
    assert not application_server.is_replacement_worker()


@in_virtual_time()
async def test_worker_sends_heartbeats_only_during_an_outage_and_only_until_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    beats = []
    gunicorn = module_with(monkeypatch, "gunicorn.workers.base", "Worker", notify=lambda: beats.append(elapsed()))
    asgi = module_with(monkeypatch, "gunicorn.workers.gasgi", "ASGIWorker")
    monkeypatch.setattr(starting_worker, "outage_note", lambda _: "no server responds" if elapsed() >= 19 else "")
    worker = gunicorn.run(lambda: asgi.run(lambda: starting_worker.StartingWorker(is_blocking=False)))
    await worker.keep_alive(None)
    assert (beats, elapsed(), worker.must_exit) == ([19, 19.5], 20, True)


@pytest.mark.parametrize(
    ("module", "is_blocking"), [("gunicorn.workers.gasgi", True), ("uvicorn.server", False), ("uvicorn.server", True)]
)
@in_virtual_time()
async def test_worker_whose_server_does_not_abandon_the_start_has_no_deadline(
    monkeypatch: pytest.MonkeyPatch, module: str, is_blocking: bool
) -> None:
    monkeypatch.setattr(starting_worker, "outage_note", lambda _: "no server responds")
    worker = module_with(monkeypatch, module, "Server").run(
        lambda: starting_worker.StartingWorker(is_blocking=is_blocking)
    )
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(worker.keep_alive(None), 100)


def test_exit_hides_its_own_traceback_but_not_an_error_of_the_cleanup(caplog: pytest.LogCaptureFixture) -> None:
    server = logging.getLogger("uvicorn.error")

    async def lifespan() -> None:
        try:
            await starting_worker.exit_worker_loop()
        except asyncio.CancelledError:
            server.error(traceback.format_exc())
            server.exception("the lifespan has failed")
            server.error("cannot close the pool", exc_info=OSError())

    with pytest.raises(SystemExit):
        asyncio.run(lifespan())
    assert caplog.messages == ["cannot close the pool"]


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
@needs_signals
def test_signal_that_the_loop_of_an_asgi_worker_got_before_it_ran_is_handled(gunicorn: Any, library: str) -> None:
    with closing(pytest.importorskip(library).new_event_loop()) as gunicorn.loop:
        gunicorn.loop.add_signal_handler(signal.SIGWINCH, lambda: None)
        gunicorn.loop.add_signal_handler(signal.SIGUSR2, setattr, gunicorn, "alive", False)
        signal.raise_signal(signal.SIGUSR2)
        assert gunicorn.run(lambda: starting_worker.StartingWorker(is_blocking=True)).must_exit


def test_async_exit_stops_the_loop_without_returning_to_the_lifespan() -> None:
    returned = []

    async def lifespan() -> None:
        returned.append(await starting_worker.exit_worker_loop())

    with pytest.raises(SystemExit):
        asyncio.run(lifespan())
    assert returned == []
