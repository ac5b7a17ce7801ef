"""The warning about a service that an ASGI server never starts. Real servers are in tests/campaigns/frameworks."""

from __future__ import annotations

import threading

import pytest

from recipes import Service
from recipes.service import start_check


@pytest.fixture
def in_server(monkeypatch, caplog):
    """Pretend to be an ASGI server. Yields a function that runs the checks, and returns the services that warned."""
    serving = threading.Event()
    monkeypatch.setattr(start_check, "_started", set())
    monkeypatch.setattr(start_check, "POLL_SECONDS", 0)
    monkeypatch.setattr(start_check, "is_called_by_asgi_server", lambda: True)
    monkeypatch.setattr(start_check, "is_serving_asgi", serving.wait)
    earlier = checks()

    def serve():
        own = checks() - earlier
        serving.set()
        for thread in own:
            thread.join()
        return [record.args[0] for record in caplog.records if record.thread in {thread.ident for thread in own}]

    yield serve
    serve()


def checks():
    return {thread for thread in threading.enumerate() if thread.name == "recipes-start-check"}


def with_cron_job(name, **options):
    svc = Service(name, **options)
    svc.cron(60, name="report")(lambda: None)
    return svc


def test_unstarted_service_warns_once_and_only_if_it_should_run_handlers(in_server):
    svc = with_cron_job("shop")
    assert svc.lifespan
    with_cron_job("producer", workers=False)
    Service("settings-only")
    assert in_server() == ["shop"]


@pytest.mark.asyncio
async def test_never_started_service_warns_only_if_it_has_an_asgi_lifespan_when_another_is_running(
    in_server, node, namespace
):
    with_cron_job("shop")  # as when the main module is imported a second time
    with_cron_job("imported-to-enqueue")
    assert with_cron_job("mounted").lifespan
    async with Service("shop", endpoints=node.endpoint, namespace=namespace):
        assert in_server() == ["mounted"]


def test_never_started_service_warning_spawns_no_thread_outside_an_asgi_server(monkeypatch):
    monkeypatch.setattr(start_check, "is_asgi_server_imported", lambda: False)  # another test may have imported one
    earlier = checks()
    assert with_cron_job("script").lifespan
    assert checks() <= earlier
