"""The harness in tests of ``tornado.testing``, whose event loop runs only during ``fetch`` and ``run_sync``."""

from __future__ import annotations

import asyncio
import unittest
from collections.abc import Callable

import pytest
from tornado.httpserver import HTTPServer
from tornado.testing import bind_unused_port, gen_test
from tornado.web import Application, RequestHandler

from recipes import Service
from recipes.integrations.tornado import ServiceHTTPClient
from recipes.testing import ServiceHarness
from recipes.testing import tornado as tornado_testing
from recipes.testing.plugin import kv_env, kv_service

pytestmark = pytest.mark.slow

__all__ = ["kv_env", "kv_service"]


@pytest.fixture(autouse=True)
def _patient_tornado(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ASYNC_TEST_TIMEOUT", "60")


def order_app(svc: Service) -> Application:
    class Order(RequestHandler):
        async def get(self) -> None:
            await svc.publish("orders", "7")

    return Application([("/", Order)])


class TestServiceTestCase(tornado_testing.ServiceTestCase):
    def get_service(self) -> Service:
        self.svc = Service("shop")
        self.handled: list[str] = []

        @self.svc.subscribe("orders")
        async def handle(order: str) -> None:
            self.handled.append(order)

        @self.svc.cron("0 3 * * *")
        def report() -> None:
            self.handled.append("report")

        self.report = report
        return self.svc

    def get_app(self) -> Application:
        return order_app(self.svc)

    def test_blocking_methods_run_the_paused_loop(self) -> None:
        assert self.fetch("/").code == 200
        assert self.handled == []
        self.harness.run_until_idle()
        self.harness.fire(self.report)
        assert (self.handled, self.harness.dead_letters()) == (["7", "report"], [])

    @gen_test(timeout=60)
    async def test_async_methods_work_in_a_gen_test(self) -> None:
        await self.http_client.fetch(self.get_url("/"))
        await self.harness.arun_until_idle()
        assert self.handled == ["7"]


@pytest.mark.parametrize("error", [unittest.SkipTest, LookupError])
def test_service_is_stopped_if_the_set_up_of_a_subclass_skips_or_fails(error: type[Exception]) -> None:
    svc = Service("shop")

    class Working(tornado_testing.ServiceTestCase):
        def get_service(self) -> Service:
            return svc

        def get_app(self) -> Application:
            return order_app(svc)

        def test_order(self) -> None:
            assert self.fetch("/").code == 200

    class Broken(Working):
        def setUp(self) -> None:
            super().setUp()
            raise error("the database is missing")

    broken = Broken("test_order").run()
    [(_, reason)] = broken.skipped + broken.errors
    assert "the database is missing" in reason
    later = Working("test_order").run()
    assert later.errors + later.failures == []


@pytest.mark.asyncio
async def test_harness_works_with_a_tornado_server_under_pytest_asyncio(
    kv_service: Callable[..., ServiceHarness],
) -> None:
    svc = Service("shop")
    harness = kv_service(svc)
    handled: list[str] = []

    @svc.subscribe("orders")
    async def handle(order: str) -> None:
        handled.append(order)

    listener, port = bind_unused_port()
    server = HTTPServer(order_app(svc))
    server.add_sockets([listener])
    async with svc:
        await ServiceHTTPClient(svc).fetch(f"http://127.0.0.1:{port}/")
        await harness.arun_until_idle()
    server.stop()
    await server.close_all_connections()
    assert handled == ["7"]


def test_harness_on_another_loop_raises_instead_of_waiting_for_the_paused_one(
    kv_service: Callable[..., ServiceHarness],
) -> None:
    svc = Service("shop")
    harness = kv_service(svc)

    async def blocking_call() -> None:
        harness.run_until_idle()

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as services_loop:
        services_loop.run(svc.start())
        for call in (harness.arun_until_idle, blocking_call):
            with pytest.raises(RuntimeError, match="is not running: start the service on the test's own loop"):
                asyncio.run(call())
        services_loop.run(svc.stop())
