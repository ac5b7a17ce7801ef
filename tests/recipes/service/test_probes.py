"""The verdicts of ``svc.health()``, and the port on which ``serve`` reports them."""

from __future__ import annotations

import asyncio
import multiprocessing
import socket
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, replace
from types import SimpleNamespace

import pytest
from prometheus_client import REGISTRY
from tornado.web import RequestHandler

from kvserver.errors import Code
from kvserver.metrics import CONTENT_TYPE
from recipes import Client, ClientError, Service, UnavailableError
from recipes._runtime import instruments
from recipes.client import retry
from recipes.discovery import health_check, network_check
from recipes.service.child_probes import combine
from recipes.service.monitoring import loop_watchdog
from recipes.service.monitoring.health import BLOCKED, DRAINING, REFUSED, STARTING, Verdicts
from recipes.service.monitoring.metrics import Collector
from recipes.service.monitoring.probes import OwnProcess, ProbeServer, call_on_daemon_thread
from recipes.testing import FaultProxy
from tests.recipes.integrations import tornado_server
from tests.recipes.service.probing import Scrape, get
from tests.support.interceptor import Request, intercept
from tests.support.platforms import needs_linux
from tests.support.processes import free_port, refusing_port
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

DENIED = ClientError(Code.PERMISSION_DENIED, "permission denied")
KEY = "services/shop/127.0.0.1:1"


@dataclass
class Settings:
    price: int = 1


@pytest.fixture(autouse=True)
def _own_metrics_and_short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(instruments, "_local", None)
    monkeypatch.setattr(retry, "backoff_seconds", lambda *_, **__: 0.02)
    monkeypatch.setattr("recipes.service.runtime.START_SECONDS", 0)


@pytest.fixture
def svc(kv: Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Service:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)


class Registrations:
    """Holds back or denies the txns that name the service's record."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count = 0
        self.error: Exception | None = None
        self.may_pass = asyncio.Event()
        self.may_pass.set()
        intercept(monkeypatch, None, self._handle)

    async def _handle(self, request: Request) -> bytes:
        if request.name == "Txn" and KEY.encode() in request.message:
            self.count += 1
            await self.may_pass.wait()
            if self.error is not None:
                raise self.error
        return await request.send()


@pytest.fixture
def registrations(monkeypatch: pytest.MonkeyPatch) -> Registrations:
    return Registrations(monkeypatch)


@asynccontextmanager
async def serving(svc: Service, port: int) -> AsyncIterator[str]:
    svc.task(name="mail", timeout=60)(lambda: None)
    task = asyncio.create_task(svc.serve(probes=f"127.0.0.1:{port}"))
    try:
        await eventually(lambda: svc.health().started or task.done())
        yield f"http://127.0.0.1:{port}"
    finally:
        await svc.stop()
        await task


async def test_instance_is_ready_only_once_its_first_registration_is_stored(
    svc: Service, registrations: Registrations
) -> None:
    svc.register(address="127.0.0.1:1", check=None, drain=0)
    registrations.may_pass.clear()
    assert (svc.health().live, svc.health().ready) == (True, False)
    async with svc:
        await eventually(lambda: registrations.count)
        assert (svc.health().ok, svc.health().ready) == (True, False)
        registrations.may_pass.set()
        await eventually(lambda: svc.health().ready)
        assert not {"live", "ready"} & asdict(svc.health()).keys()
        assert (replace(svc.health()).ready, replace(svc.health(), ok=False).ready) == (True, False)
        await svc.drain()
        assert (svc.health().live, svc.health().ready) == (True, False)


async def test_outage_is_no_refusal_of_the_first_registration(svc: Service, registrations: Registrations) -> None:
    svc.register(address="127.0.0.1:1", check=None, drain=0)
    registrations.error = UnavailableError("no leader")
    async with svc:
        await eventually(lambda: registrations.count > 1)
        assert (svc.health().ok, svc.health().ready) == (True, False)


async def test_refusal_of_a_later_registration_keeps_the_instance_ready(
    svc: Service, kv: Client, registrations: Registrations
) -> None:
    svc.register(address="127.0.0.1:1", check=None, drain=0)
    async with svc:
        await eventually(lambda: svc.health().ready)
        registrations.error = DENIED
        await kv.delete(KEY)
        await eventually(lambda: svc.health().problems)
        assert (svc.health().ok, svc.health().ready) == (True, True)
        registrations.error = None


async def test_instance_whose_check_never_passes_is_not_ready(svc: Service, registrations: Registrations) -> None:
    checks = []
    svc.register(address="127.0.0.1:1", check=lambda: checks.append(1), drain=0)
    async with svc:
        await eventually(lambda: len(checks) > 2)
        assert not svc.health().ready
        assert registrations.count == 0


@pytest.mark.parametrize("check", ["ok", "ready", "/readyz"])
async def test_check_that_reports_the_services_own_health_waits_for_the_permission_and_then_passes(
    svc: Service, kv: Client, registrations: Registrations, monkeypatch: pytest.MonkeyPatch, check: str
) -> None:
    async def verify(_: object = None) -> bool:
        if check == "/readyz":
            # A real request is handled outside the check's context.
            health_check.in_health_check.set(False)
        return getattr(svc.health(), check.strip("/z"))

    async def function() -> bool:
        return await verify()

    monkeypatch.setattr(network_check.NetworkCheck, "verify", verify)
    svc.register(address="127.0.0.1:1", check=check if check == "/readyz" else function, check_interval=0.02, drain=0)
    registrations.error = DENIED
    async with svc:
        await eventually(lambda: svc.health().failing)

        def is_still_refused() -> bool:
            assert (svc.health().ok, svc.health().ready, svc.health().failing) == (False, False, ("registration",))
            return registrations.count > 5

        await eventually(is_still_refused)
        assert not await kv.get(KEY)
        registrations.error = None
        await eventually(lambda: kv.get(KEY))
        await eventually(lambda: svc.health().ok and svc.health().ready)


async def test_problem_of_a_check_that_always_gets_503_names_the_wait_for_the_listing(
    svc: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Unavailable(RequestHandler):
        def get(self) -> None:
            self.set_status(200 if svc.health().ready else 503)

    monkeypatch.setattr(health_check, "STARTING_SECONDS", 0)
    async with tornado_server.serving([("/healthz", Unavailable)]) as address:
        svc.register(address=address, check="/healthz", drain=0)
        async with svc:
            await eventually(lambda: any("name it /readyz" in one.remedy for one in svc.health().problems))


async def test_process_that_starts_from_cached_settings_is_ready_during_the_outage(node, namespace, tmp_path) -> None:
    async with FaultProxy(node.endpoint) as proxy, node.client(namespace=namespace) as kv:
        await kv.put("config/shop", '{"price": 2}')
        svc = Service("shop", endpoints=proxy.endpoint, namespace=namespace, ttl=600)
        svc.config("config/shop", Settings, cache=tmp_path / "settings.json")
        svc.register(address="127.0.0.1:1", check=None, drain=0)
        async with svc:
            await eventually((tmp_path / "settings.json").exists)
        proxy.cut()
        async with svc:
            assert svc.health().ready
            proxy.restore()


async def test_worker_is_ready_only_once_it_has_reached_the_store(node, namespace) -> None:
    async with FaultProxy(node.endpoint) as proxy:
        proxy.cut()
        svc = Service("shop", endpoints=proxy.endpoint, namespace=namespace, ttl=600)
        async with serving(svc, free_port()) as url:
            assert await get(f"{url}/readyz") == (503, "starting")
            proxy.restore()
            await eventually(lambda: svc.health().ready)
            assert await get(f"{url}/readyz") == (200, "ok")


async def test_web_process_that_does_not_register_is_ready_without_the_store() -> None:
    async with Service("shop", endpoints=f"127.0.0.1:{refusing_port()}") as svc:
        assert svc.health().ready


async def test_failing_handler_loop_fails_readiness_without_naming_the_handler(svc: Service) -> None:
    async def fail() -> None:
        raise DENIED

    async with serving(svc, free_port()) as url:
        (mail,) = svc._runtime.declarations
        svc._runtime.declare(replace(mail, name="secret", run=fail))
        await eventually(lambda: svc.health().failing)
        assert [await get(f"{url}/{name}") for name in ("livez", "readyz")] == [(200, "ok"), (503, "handler failing")]


async def test_port_is_open_only_during_serve_and_can_be_used_again(svc: Service) -> None:
    port = free_port()
    async with svc:
        assert instruments.instruments() is None
    async with serving(svc, port) as url:
        assert await get(f"{url}/livez", "HEAD") == (200, "")
        assert (await get(f"{url}/other"))[0] == 404
        assert Scrape((await get(f"{url}/metrics"))[1]).values("recipes_sessions_lost_total") == [0]
    socket.create_server(("127.0.0.1", port)).close()


@needs_linux("fork")
@pytest.mark.processes
async def test_forked_child_does_not_keep_a_connection_open(svc: Service) -> None:
    port = free_port()
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(10 * SECONDS_MAX,))
    async with serving(svc, port) as url:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        # Connections are accepted in order, so this response shows that the first one was accepted too.
        await get(f"{url}/livez")
        child.start()
        try:
            writer.write(b"GET /livez HTTP/1.1\r\nHost: probes\r\n\r\n")
            assert (await asyncio.wait_for(reader.read(), SECONDS_MAX)).endswith(b"ok\n")
        finally:
            writer.close()
            child.kill()
            child.join()


@needs_linux("fork")
@pytest.mark.processes
async def test_forked_child_does_not_keep_the_port_open(svc: Service) -> None:
    port = free_port()
    context = multiprocessing.get_context("fork")
    has_started = context.Event()
    child = context.Process(target=lambda: has_started.set() or time.sleep(SECONDS_MAX))
    async with serving(svc, port) as url:
        child.start()
        await eventually(has_started.is_set)
        assert await get(f"{url}/livez") == (200, "ok")
    try:
        socket.create_server(("127.0.0.1", port)).close()
    finally:
        child.kill()
        child.join()


@needs_linux("fork")
@pytest.mark.processes
async def test_forked_child_that_leaves_the_block_does_not_wait_for_the_parents_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("recipes.service.monitoring.probes.CLOSE_SECONDS_MAX", 10 * SECONDS_MAX)
    port = free_port()
    with ProbeServer(f"127.0.0.1:{port}", OwnProcess(Service("shop").health)) as server:
        child = multiprocessing.get_context("fork").Process(target=server.__exit__)
        child.start()
        try:
            await eventually(lambda: child.exitcode == 0)
        finally:
            child.kill()
            child.join()
        assert await get(f"http://127.0.0.1:{port}/livez") == (200, "ok")


async def test_collector_that_hangs_does_not_delay_the_probes(svc: Service) -> None:
    entered, released = threading.Event(), threading.Event()
    collector = Collector(lambda: entered.set() or (released.wait(SECONDS_MAX) and []))
    released.set()
    REGISTRY.register(collector)
    released.clear()
    entered.clear()
    try:
        async with serving(svc, free_port()) as url:
            scrape = asyncio.create_task(get(f"{url}/metrics"))
            await eventually(entered.is_set)
            assert await get(f"{url}/livez") == (200, "ok")
            assert not scrape.done()
            released.set()
            assert (await scrape)[0] == 200
    finally:
        released.set()
        REGISTRY.unregister(collector)


@pytest.fixture
def probe_port() -> Iterator[int]:
    """The port of a probe server whose service has not started."""
    port = free_port()
    with ProbeServer(f"127.0.0.1:{port}", OwnProcess(Service("shop").health)):
        yield port


def exchange(port: int, requests: bytes) -> bytes:
    """Send raw requests, and return all that the server sends before it closes the connection."""
    with socket.create_connection(("127.0.0.1", port), SECONDS_MAX) as connection, connection.makefile("rb") as stream:
        connection.sendall(requests)
        return stream.read()


async def test_connection_gets_one_plain_response_that_does_not_name_the_server(probe_port: int) -> None:
    head, _, body = exchange(probe_port, b"GET /livez HTTP/1.1\r\nHost: shop\r\n\r\n" * 2).partition(b"\r\n\r\n")
    headers = dict(line.split(": ") for line in head.decode().splitlines()[1:])
    assert body == b"ok\n"
    assert headers.keys() == {"Connection", "Content-Length", "Content-Type", "Date"}
    assert (headers["Connection"], headers["Content-Type"]) == ("close", CONTENT_TYPE)


@pytest.mark.parametrize(("body", "status"), [(b"", b"200"), (b"x", b"400")])
async def test_request_with_a_body_is_rejected(probe_port: int, body: bytes, status: bytes) -> None:
    request = b"GET /livez HTTP/1.1\r\nHost: shop\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
    assert exchange(probe_port, request).split()[1] == status


async def test_metrics_are_recorded_before_the_first_scrape(probe_port: int) -> None:
    instruments.instruments().lost_sessions.add(1)
    _, text = await get(f"http://127.0.0.1:{probe_port}/metrics")
    assert Scrape(text).values("recipes_sessions_lost_total") == [1]


async def test_idle_connection_is_closed_with_the_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("recipes.service.monitoring.probes.CLOSE_SECONDS_MAX", SECONDS_MAX)
    port = free_port()
    with socket.socket() as idle:
        idle.settimeout(SECONDS_MAX)
        with ProbeServer(f"127.0.0.1:{port}", OwnProcess(Service("shop").health)):
            idle.connect(("127.0.0.1", port))
            # Connections are accepted in order, so this response shows that the idle one was accepted.
            assert await get(f"http://127.0.0.1:{port}/livez") == (200, "ok")
        assert idle.recv(1) == b""


async def test_collector_runs_on_a_thread_that_does_not_keep_the_process_alive() -> None:
    assert await call_on_daemon_thread(lambda: threading.current_thread().daemon)


@pytest.mark.parametrize("probes", [0, 65536, True, "", "localhost", "::1:80", "http://127.0.0.1:9464", 1.5])
async def test_invalid_address_is_rejected_before_the_start(probes) -> None:
    with pytest.raises(ValueError, match="expected a port such as 9464"):
        await Service("shop", endpoints=f"127.0.0.1:{refusing_port()}").serve(probes=probes)


async def test_port_in_use_fails_before_the_start(svc: Service) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(
            OSError, match=f"cannot serve the probes at {address}: [^(]+; stop the program that uses it"
        ):
            await svc.serve(probes=address)
    assert not svc.health().started


@pytest.mark.parametrize(
    ("children", "expected"),
    [
        (["", DRAINING], ""),
        ([STARTING, DRAINING], DRAINING),
        ([STARTING, "", REFUSED], REFUSED),
        (["", BLOCKED], BLOCKED),
        ([REFUSED, BLOCKED], REFUSED),
    ],
)
async def test_parent_is_ready_if_one_child_is_and_none_has_a_fault(children: list[str], expected: str) -> None:
    assert combine(Verdicts(not_ready=reason) for reason in children) == Verdicts(not_ready=expected)


async def test_store_counts_as_responding_if_it_rejects_and_only_from_the_second_response_after_an_outage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(loop_watchdog, "POLL_SECONDS", 0)
    poll = loop_watchdog.StorePoll()
    outcomes = [None, UnavailableError("down"), None, None, DENIED, EOFError()]
    seen = []

    async def read(*_: object, **__: object) -> None:
        seen.append(poll.responds)
        if (error := outcomes.pop(0)) is not None:
            raise error

    with pytest.raises(EOFError):
        await poll.run(SimpleNamespace(get=read), "key")
    assert seen == [False, True, False, False, True, True]
