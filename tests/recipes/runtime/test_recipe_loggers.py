"""A recipe's logger gets the records that shared code logs for it, and the records' own loggers keep working."""

from __future__ import annotations

import ast
import logging
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest

import recipes
from recipes import Service
from recipes._runtime.callables import call_listener
from recipes._runtime.loggers import for_recipe, get_logger
from recipes.sync._user_functions import as_listener
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SHARED = "recipes._core.handlers.attempt"

jobs_view = for_recipe(get_logger(SHARED), "jobs")
pubsub_view = for_recipe(get_logger(SHARED), "pubsub")


@pytest.fixture
def collect(monkeypatch):
    """Adds one handler to some loggers, and returns its records."""

    def add(*names: str) -> list[logging.LogRecord]:
        handler = BufferingHandler(10_000)
        for name in names:
            monkeypatch.setattr(logging.getLogger(name), "handlers", [handler])
        return handler.buffer

    return add


def errors(records: list[logging.LogRecord]) -> set[str]:
    return {str(record.exc_info[1]) for record in records if record.exc_info}


@pytest.mark.asyncio
async def test_failed_attempt_reaches_only_its_own_recipes_logger(node, namespace, collect):
    jobs, pubsub, shared = map(collect, ["recipes.jobs", "recipes.pubsub", SHARED])
    svc = Service("office", endpoints=node.endpoint, namespace=namespace)

    @svc.task
    def issue_ticket() -> None:
        raise LookupError("job")

    @svc.subscribe("sales")
    async def count(sale: str) -> None:
        raise LookupError("message")

    async with svc:
        await issue_ticket.enqueue()
        await svc.publish("sales", "a")
        await eventually(lambda: errors(shared) == {"job", "message"})
    assert (errors(jobs), errors(pubsub)) == ({"job"}, {"message"})


@pytest.mark.asyncio
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_failed_listener_reaches_its_recipes_logger(collect, is_blocking):
    def listener() -> None:
        raise LookupError("listener")

    records = collect("recipes.discovery")
    call_listener("the listener", as_listener(listener) if is_blocking else listener, recipe="discovery")
    await eventually(lambda: errors(records) == {"listener"})


def test_shared_record_keeps_its_name_and_reaches_each_handler_once(collect):
    received = [collect(SHARED, "recipes.jobs"), collect("recipes._core"), collect("recipes")]
    jobs_view.error("job %s", "a\n")
    for (record,) in received:
        assert (record.name, record.pathname, record.getMessage()) == (SHARED, __file__, r"job a\n")


@pytest.mark.parametrize("shared", [SHARED, "recipes._core"])
def test_recipes_level_applies_unless_a_shared_logger_has_one(caplog, shared):
    caplog.set_level(logging.ERROR, "recipes.pubsub")
    caplog.set_level(logging.INFO, "recipes.jobs")
    jobs_view.info("first")
    pubsub_view.info("hidden")
    caplog.set_level(logging.INFO, shared)
    pubsub_view.info("second")
    assert caplog.messages == ["first", "second"]


@pytest.mark.parametrize(
    ("name", "setting", "value"),
    [
        (SHARED, "filters", [lambda _: False]),
        (SHARED, "disabled", True),
        (SHARED, "propagate", False),
        ("recipes.jobs", "propagate", False),
    ],
)
def test_logger_can_hold_back_a_shared_record(collect, monkeypatch, name, setting, value):
    records = collect("recipes")
    monkeypatch.setattr(logging.getLogger(name), setting, value)
    jobs_view.error("hidden")
    assert not records


def test_shared_record_passes_through_the_applications_logger_class(collect):
    class TenantLogger(logging.Logger):
        def handle(self, record: logging.LogRecord) -> None:
            record.tenant = "acme"
            super().handle(record)

    records = collect("recipes.jobs")
    for_recipe(TenantLogger(SHARED), "jobs").error("failed")
    assert [record.tenant for record in records] == ["acme"]


def test_recipes_pass_their_name_to_the_shared_parts_that_log():
    parts = {"Expiry", "FileCache", "FunctionMonitor", "Listeners", "Mirror", "Runner", "Stoppable"}
    parts |= {"call_listener", "wait_until"}
    for package in ("config", "discovery", "jobs", "locks", "primitives", "pubsub", "service/topics"):
        for path in (Path(recipes.__file__).parent / package).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text("utf-8"))):
                if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in parts:
                    assert "recipe" in {one.arg for one in node.keywords}, f"{path}:{node.lineno}"
