"""Several services run in one test, and call each other by name."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager

import httpx
import pytest
import uvicorn
from fastapi import FastAPI
from fastapi.responses import PlainTextResponse
from fastapi.testclient import TestClient
from tornado.web import Application, RequestHandler

from recipes import Service, sync
from recipes.testing import tornado as tornado_testing
from recipes.testing.plugin import kv_env, kv_service
from tests.recipes.discovery.interception import paused_watches, round_trips, watching
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow

__all__ = ["kv_env", "kv_service"]

both_frameworks = pytest.mark.parametrize("framework", ["tornado", "asgi"])


def relay(name: str, framework: str, callee: str = "", *, has_lifespan: bool = True) -> tuple[Service, object]:
    """Return a service whose application responds with its name, followed by the response of its callee."""
    svc = Service(name)
    svc.register(port=8000, tags=["blue"])
    http = svc.httpx(services=[svc.discover(callee, tags=["blue"])] if callee else [], timeout=60)

    async def respond(path: str) -> str:
        assert svc.health().started
        return name + (f" {(await http.get(f'http://{callee}/{path[1:]}')).text}" if path else "")

    if framework == "tornado":

        class Handler(RequestHandler):
            async def get(self, path: str) -> None:
                self.write(await respond(path))

        return svc, Application([("/(.*)", Handler)])
    app = FastAPI(lifespan=svc.lifespan if has_lifespan else None)
    app.get("/{path:path}", response_class=PlainTextResponse)(respond)
    return svc, app


@both_frameworks
def test_services_on_their_own_threads_call_each_other(kv_service, framework: str) -> None:
    shop, shop_app = relay("shop", framework, "stock")
    stock, stock_app = relay("stock", framework, "shop")
    with kv_service(shop).serve(shop_app) as address, kv_service(stock).serve(stock_app):
        assert httpx.get(f"http://{address}/xx", trust_env=False, timeout=60).text == "shop stock shop"
    assert not shop.health().started


@both_frameworks
@pytest.mark.asyncio
async def test_instance_is_listed_exactly_during_the_block(kv_service, framework: str) -> None:
    shop = Service("shop")
    view = shop.discover("stock")
    http = shop.httpx(timeout=60)
    kv_service(shop)
    stock, app = relay("stock", framework, has_lifespan=False)
    async with shop:
        async with kv_service(stock).aserve(app) as address:
            assert (view.pick().address, view.pick().tags) == (address, ("blue",))
            assert (await http.get("http://stock/")).text == "stock"
        assert not view.instances
        assert not stock.health().started


@pytest.mark.asyncio
async def test_block_begins_only_once_a_slow_view_has_the_instance(kv_service) -> None:
    shop = Service("shop")
    view = shop.discover("stock")
    kv_service(shop)
    stock, app = relay("stock", "tornado")
    harness = kv_service(stock)

    async def count_instances() -> int:
        async with harness.aserve(app):
            return len(view.instances)

    async with shop:
        await view.wait_for(lambda _: True, timeout=60)
        await watching(shop.client)
        with paused_watches(shop.client):
            counting = asyncio.create_task(count_instances())
            await eventually(lambda: shop.client.range("services/stock/", prefix=True))
            await round_trips(shop.client)
        assert await counting == 1


@pytest.mark.asyncio
async def test_block_ends_only_once_a_slow_view_has_dropped_the_instance(kv_service) -> None:
    shop = Service("shop")
    view = shop.discover("stock")
    kv_service(shop)
    stock, app = relay("stock", "tornado")
    has_begun = asyncio.Event()
    may_end = asyncio.Event()

    async def serve() -> int:
        async with kv_service(stock).aserve(app):
            has_begun.set()
            await may_end.wait()
        return len(view.instances)

    async def is_deleted() -> bool:
        return not await shop.client.range("services/stock/", prefix=True)

    async with shop:
        serving = asyncio.create_task(serve())
        await asyncio.wait_for(has_begun.wait(), SECONDS_MAX)
        await watching(shop.client)
        with paused_watches(shop.client):
            may_end.set()
            await eventually(is_deleted)
            await round_trips(shop.client)
            assert stock.health().started
        assert await serving == 0


@pytest.mark.asyncio
@pytest.mark.parametrize(("namespace", "tag"), [("", "green"), ("other/", "blue")])
async def test_block_does_not_wait_for_a_view_that_cannot_see_the_instance(
    kv_service, namespace: str, tag: str
) -> None:
    shop = Service("shop", namespace=namespace)
    view = shop.discover("stock", tags=[tag])
    kv_service(shop)
    stock, app = relay("stock", "tornado")
    async with shop, kv_service(stock).aserve(app):
        assert not view.instances


def test_block_does_not_wait_for_a_service_whose_event_loop_is_paused(kv_service) -> None:
    shop = Service("shop")
    view = shop.discover("stock")
    kv_service(shop)
    stock, app = relay("stock", "tornado")
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(shop.start())
        with kv_service(stock).serve(app):
            assert not view.instances
        runner.run(shop.stop())


@pytest.mark.asyncio
async def test_end_of_the_block_closes_open_connections_and_the_service_can_be_served_again(kv_service) -> None:
    stock, app = relay("stock", "tornado")
    harness = kv_service(stock)
    async with harness.aserve(app):
        pass
    async with harness.aserve(app) as address:
        reader, writer = await asyncio.open_connection(*address.split(":"))
        writer.write(b"GET / HTTP/1.1\r\nHost: stock\r\n\r\n")
        await reader.readuntil(b"stock")
    assert await asyncio.wait_for(reader.read(), SECONDS_MAX) == b""
    writer.close()


@pytest.mark.asyncio
async def test_cancellation_ends_an_asgi_server_whose_lifespan_hangs(kv_service) -> None:
    lifespans = []

    async def app(scope: object, receive: object, send: object) -> None:
        lifespans.append(asyncio.current_task())
        await asyncio.Event().wait()

    async def serve() -> None:
        async with kv_service(Service("shop")).aserve(app):
            pytest.fail("the application has not started")

    serving = asyncio.create_task(serve())
    await eventually(lambda: lifespans)
    serving.cancel()
    await eventually(serving.done)
    assert serving.cancelled()
    # uvicorn runs the lifespan in a task of its own, and never cancels it.
    lifespans[0].cancel()
    await asyncio.wait(lifespans)


@pytest.mark.asyncio
async def test_failure_of_the_asgi_server_is_raised_at_the_end_of_the_block(kv_service, monkeypatch) -> None:
    shutdown = uvicorn.Server.shutdown

    async def fail(*args: object, **options: object) -> None:
        await shutdown(*args, **options)
        raise OSError("the server has failed")

    monkeypatch.setattr(uvicorn.Server, "shutdown", fail)
    stock, app = relay("stock", "asgi")
    with pytest.raises(OSError, match="the server has failed"):
        async with kv_service(stock).aserve(app):
            pass
    assert not stock.health().started


def test_missing_uvicorn_is_reported_with_the_command_that_installs_it(kv_service, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    with pytest.raises(ImportError, match="pip install uvicorn"), kv_service(Service("shop")).serve(FastAPI()):
        pass


@pytest.mark.asyncio
async def test_blocking_serve_is_rejected_on_an_event_loop(kv_service) -> None:
    with pytest.raises(RuntimeError, match="use async with aserve"), kv_service(Service("shop")).serve(Application()):
        pass


def test_test_client_calls_a_served_blocking_service(kv_service) -> None:
    stock = sync.Service("stock")
    stock.register(port=8000, tags=["blue"])
    stock_app = FastAPI()
    stock_app.get("/")(lambda: stock.health().started)
    shop, shop_app = relay("shop", "asgi", "stock")
    kv_service(shop)
    with TestClient(shop_app) as client, kv_service(stock).serve(stock_app):
        assert client.get("/x").text == "shop true"
    assert not stock.health().started


def test_failed_start_and_misuse_are_reported(kv_service) -> None:
    @asynccontextmanager
    async def broken(_: object):
        raise OSError("no database")
        yield

    svc = sync.Service("shop")
    harness = kv_service(svc)
    with pytest.raises(RuntimeError, match="failed to start"), harness.serve(FastAPI(lifespan=broken)):
        pass
    with pytest.raises(TypeError, match="or an ASGI application"), harness.serve("app:app"):
        pass
    with svc, pytest.raises(RuntimeError, match="already running"), harness.serve(FastAPI()):
        pass


class TestServicesInATornadoTestCase(tornado_testing.ServiceTestCase):
    @pytest.fixture(autouse=True)
    def _patient_tornado(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("ASYNC_TEST_TIMEOUT", "60")

    def get_service(self) -> Service:
        svc, self.app = relay("shop", "tornado", "stock")
        return svc

    def get_app(self) -> Application:
        return self.app

    def test_added_services_call_each_other_and_the_first_one(self) -> None:
        self.add_service(*relay("stock", "tornado", "pricing"))
        self.add_service(*relay("pricing", "asgi", "shop"))
        assert self.fetch("/xxx").body == b"shop stock pricing shop"

    def test_added_worker_has_its_own_harness(self) -> None:
        worker = Service("worker")
        handled = []
        worker.subscribe("orders", timeout=60)(lambda order: handled.append(order))
        harness = self.add_service(worker)
        assert (worker.health().started, worker.health().handlers_running) == (True, False)
        self.io_loop.run_sync(lambda: worker.publish("orders", "7"))
        harness.run_until_idle()
        assert len(handled) == 1


def test_test_case_lists_its_service_once_and_stops_the_added_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ASYNC_TEST_TIMEOUT", "60")
    added = [Service("stock"), Service("pricing")]

    class Case(tornado_testing.ServiceTestCase):
        def get_service(self) -> Service:
            return Service("shop")

        def get_app(self) -> Application:
            return Application()

        def test_listing(self) -> None:
            for service in added:
                self.add_service(service)
            records = self.io_loop.run_sync(lambda: service.client.range("services/", prefix=True))
            assert [(one.key, one.version) for one in records] == [
                (f"services/shop/127.0.0.1:{self.get_http_port()}", 1)
            ]

    result = Case("test_listing").run()
    assert result.errors + result.failures == []
    assert [service.health().started for service in added] == [False, False]
