"""The warning about a service that an ASGI server never starts. Real servers are in tests/campaigns/frameworks."""

from __future__ import annotations

import pytest

from recipes import Service
from recipes.service.process import start_check


class FakeTimer:
    def __init__(self, function):
        self.function = function
        self.is_set = False

    def start(self):
        self.is_set = True

    def cancel(self):
        self.is_set = False

    def is_alive(self):
        return self.is_set


@pytest.fixture
def timers(monkeypatch):
    created = []

    def create(_seconds, function):
        created.append(FakeTimer(function))
        return created[-1]

    monkeypatch.setattr(start_check, "_started", set())
    monkeypatch.setattr(start_check, "Timer", create)
    return created


@pytest.fixture
def expire(monkeypatch, caplog, timers):
    """Pretend to be an ASGI server. Returns a function that ends the grace period, and names who has warned."""
    monkeypatch.setattr(start_check, "is_called_by_asgi_server", lambda: True)

    def expire(*, is_serving=True):
        monkeypatch.setattr(start_check, "is_serving_asgi", lambda: is_serving)
        for timer in filter(FakeTimer.is_alive, timers):
            timer.function()
            timer.cancel()
        return [record.args[0] for record in caplog.records if "was not started" in record.msg]

    return expire


def with_task(name, **options):
    svc = Service(name, **options)
    return svc.task(name="report")(lambda: None)


def test_unstarted_service_warns_once_and_only_if_it_should_run_handlers(expire):
    report = with_task("shop")
    with_task("producer", workers=False)
    Service("settings-only")
    report.enqueue().close()
    assert expire() == ["shop"]
    report.enqueue().close()
    assert expire() == ["shop"]


def test_unstarted_service_with_a_slow_import_warns_after_its_next_enqueue(expire):
    report = with_task("shop")
    assert expire(is_serving=False) == []
    report.enqueue().close()
    assert expire() == ["shop"]


@pytest.mark.asyncio
async def test_unstarted_service_does_not_warn_beside_a_started_one(expire, node, namespace):
    # An unstarted copy of the service exists when the main module is imported a second time.
    with_task("shop")
    with_task("imported-to-enqueue")
    async with Service("shop", endpoints=node.endpoint, namespace=namespace):
        assert expire() == []


def test_unstarted_service_sets_no_timer_outside_an_asgi_server(timers):
    with_task("script").enqueue().close()
    assert timers == []
