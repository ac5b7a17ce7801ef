"""Several services run in one test, and call each other by name."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import httpx
import pytest
from fastapi import FastAPI
from fastapi.responses import PlainTextResponse
from fastapi.testclient import TestClient
from tornado.web import Application, RequestHandler

from recipes import Service, sync
from recipes.testing import tornado as tornado_testing
from recipes.testing.plugin import kv_env, kv_service
from tests.recipes.discovery.interception import paused_watches, round_trips, watching
from tests.support.waiting import eventually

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


def test_test_client_calls_a_served_blocking_service(kv_service) -> None:
    stock = sync.Service("stock")
    stock.register(port=8000, tags=["blue"])
    stock_app = FastAPI()
    stock_app.get("/")(lambda: stock.health().started)
    shop, shop_app = relay("shop", "asgi", "stock")
    kv_service(shop)
    with TestClient(shop_app) as client, kv_service(stock).serve(stock_app):
        assert client.get("/x").text == "shop true"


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
        self.io_loop.run_sync(lambda: worker.publish("orders", "7"))
        harness.run_until_idle()
        assert len(handled) == 1
