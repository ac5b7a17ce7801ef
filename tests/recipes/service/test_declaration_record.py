"""The records of a service's handlers: stacked decorators, imports, and what the start reports."""

from __future__ import annotations

import asyncio
import logging
import runpy
import sys
from datetime import timedelta
from functools import wraps
from importlib import import_module
from itertools import permutations
from types import SimpleNamespace

import pytest

from recipes import Leadership, Service, sync
from recipes.service.handlers.handler_signature import HandlerSignature
from recipes.service.handlers.workload import Workload
from recipes.service.startup_report import report_start
from recipes.service.worker_record import describe_handlers

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]

KINDS = {
    "task": lambda svc: svc.task(name="a"),
    "subscribe": lambda svc: svc.subscribe("events"),
    "cron": lambda svc: svc.cron("@daily", name="a"),
    "leader": lambda svc: svc.leader("a"),
}


@pytest.fixture(params=[Service, sync.Service], ids=["async", "blocking"])
def svc(request):
    return request.param("shop")


@pytest.fixture
def module(tmp_path, monkeypatch):
    """Write a module that the test can import. ``shop_core.svc`` is a blocking service."""
    monkeypatch.syspath_prepend(tmp_path)

    def write(name: str, source: str):
        path = tmp_path / f"{name}.py"
        path.write_text(source)
        return path

    write("shop_core", "from recipes.sync import Service\nsvc = Service('shop')")
    yield write
    for path in tmp_path.glob("*.py"):
        sys.modules.pop(path.stem, None)


def handler_for(kind: str):
    def lead(leadership: Leadership): ...
    def on_event(event: int): ...
    def work(): ...

    return {"leader": lead, "subscribe": on_event}.get(kind, work)


def traced(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def untraced(function):
    return lambda *args, **kwargs: function(*args, **kwargs)


def test_describe_handlers_returns_one_record_per_declared_handler(svc):
    svc.task(name="mail", concurrency=4)(handler_for("task"))
    svc.subscribe("events", group="audit")(handler_for("subscribe"))
    svc.cron(timedelta(minutes=1), name="sweep", overlap="allow")(handler_for("cron"))
    svc.cron("0 3 * * *", zone="Europe/Berlin")(handler_for("cron"))
    svc.leader("janitor")(handler_for("leader"))
    described = describe_handlers(svc._runtime.declarations)
    assert {fields.pop("pool") for fields in described} == {"default"}
    assert len(described[3].pop("models")) == 1
    assert described == [
        {"kind": "cron", "name": "shop.work", "concurrency": 1, "schedule": "0 3 * * *", "zone": "Europe/Berlin"},
        {"kind": "cron", "name": "sweep", "concurrency": None, "schedule": 60, "zone": "UTC"},
        {"kind": "leader", "name": "leaders/shop/janitor", "concurrency": 1},
        {
            "kind": "subscription",
            "name": "events",
            "concurrency": 1,
            "group": "audit",
            "kinds": '{"match": [], "kinds": []}',
        },
        {"kind": "task", "name": "mail", "concurrency": 4, "parameters": {}},
    ]


@pytest.mark.asyncio
@pytest.mark.parametrize("between", [lambda function: function, traced, untraced, staticmethod])
@pytest.mark.parametrize("kind", KINDS)
async def test_lock_decorator_placed_above_a_handler_decorator_also_applies_when_a_worker_runs_it(
    kv, endpoint, namespace, kind, between
):
    svc, holders = Service("shop", endpoints=endpoint, namespace=namespace), []

    async def work(event: int = 0):
        holders.append(len(await kv.range("export/", prefix=True)))

    async def on_event(event: int):
        await work()

    svc.locked("export")(between(KINDS[kind](svc)(on_event if kind == "subscribe" else work)))
    (declaration,) = svc._runtime.declarations
    await declaration.invoke.handler(lambda _: {"event": 1})(None)
    assert holders == [1]


def test_task_wrapped_by_locked_keeps_its_task_api_without_a_warning(module, caplog):
    stacks = "".join(f"@svc.locked('x')\n@svc.{kind}\ndef {kind[:4]}(): ...\n" for kind in ("task", "cron(60)"))
    module("shop_jobs", f"from shop_core import svc\n{stacks}")
    jobs = import_module("shop_jobs")
    assert jobs.task.options(delay=1).name == "shop.task"
    report_start("shop", jobs.svc._runtime.declarations, Workload(), serving=False)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("kind", KINDS)
def test_lock_decorator_returns_a_new_wrapper_around_an_already_registered_handler(svc, kind):
    declared = KINDS[kind](svc)(handler_for(kind))
    assert svc.locked("export")(declared).__wrapped__ is declared


@pytest.mark.asyncio
@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("kinds", list(permutations(["task", "cron", "static"])), ids="-".join)
async def test_function_with_stacked_handler_decorators_runs_for_each_of_them_in_any_order(kinds, is_async):
    svc, calls = Service("shop"), []

    async def on_loop():
        calls.append(asyncio.get_running_loop())

    stacked = on_loop if is_async else lambda: calls.append(None)
    for kind in kinds:
        stacked = staticmethod(stacked) if kind == "static" else KINDS[kind](svc)(stacked)
    for declaration in svc._runtime.declarations:
        assert HandlerSignature(declaration.function, "cron").is_async == is_async
        await declaration.invoke.handler()(None)
    assert calls == [asyncio.get_running_loop() if is_async else None] * 2


@pytest.mark.parametrize("kind", KINDS)
def test_handler_decorators_reject_an_unbound_method(svc, kind):
    class Mailer:
        def announce(self, group: str = "everyone"): ...
        def create(cls, group: str = "everyone"): ...  # noqa: N805 - as @classmethod above would see it

    locked = svc.locked("mail")(Mailer.announce)
    for method in (Mailer.announce, Mailer.create, classmethod(Mailer.create), locked, traced(Mailer.announce)):
        with pytest.raises(TypeError, match="no instance or class to call a method on"):
            KINDS[kind](svc)(method)


def test_bound_and_static_methods_can_be_tasks(svc):
    class Mailer:
        def announce(self, group: str):
            return group

        @staticmethod
        @svc.task
        def remind(group: str):
            return group

    assert svc.task(Mailer().announce)("testers") == Mailer().remind("testers") == "testers"


WRAPPERS = """
import functools
from shop_core import svc

def traced(function):
    return functools.wraps(function)(lambda *args: function(*args))

def untraced(function):
    return lambda *args: function(*args)

@traced
@svc.cron(60)
def wrapped_above(): ...

@untraced
@svc.task
def hidden_above(): ...

class Jobs:
    @staticmethod
    @traced
    @svc.task
    def in_class(): ...

    @staticmethod
    @svc.task
    @svc.cron(60)
    @traced
    @svc.locked("a")
    def in_order(): ...
"""


@pytest.mark.parametrize("kind", ["recipes", "recipes.sync"])
def test_service_start_warns_about_decorators_that_workers_bypass(module, caplog, kind):
    module("shop_core", f"from {kind} import Service\nsvc = Service('shop')")
    module("shop_tasks", WRAPPERS)
    report_start("shop", import_module("shop_tasks").svc._runtime.declarations, Workload(), serving=False)
    assert [message.split("'")[1] for message in caplog.messages if "without the decorators above" in message] == [
        "shop.wrapped_above",
        "shop.hidden_above",
        "shop.in_class",
    ]


@pytest.mark.parametrize(
    ("binding", "annotation", "is_context"),
    [
        ("from recipes import Delivery", "Delivery", True),
        ("from recipes.sync import Delivery as Received", "Received | None", True),
        ("import recipes.sync as kv", "kv.Delivery", True),
        ("import recipes.sync", "recipes.sync.Delivery", True),
        ("from shop_exports import Delivery", "Delivery", True),
        ("from shop_models import Delivery", "Delivery", False),
        ("from .recipes import Delivery", "Delivery", False),
        ("import shop_models", "shop_models.Delivery", False),
        ("class Delivery: ...", "Delivery", False),
    ],
)
def test_type_checking_only_annotation_marks_a_handler_context_parameter_only_for_library_types(
    module, binding, annotation, is_context
):
    module("shop_exports", "from recipes import Delivery")
    module(
        "shop_tasks",
        f"import typing, shop_exports\nif typing.TYPE_CHECKING:\n    {binding}\ndef handle(one: {annotation!r}): ...",
    )
    signature = HandlerSignature(import_module("shop_tasks").handle, "subscribe")
    assert (signature.context == "one") == is_context


MAIN = """
from shop_core import svc
svc.register(port=8000)
svc.topic("events", shards=2)

@svc.task
def mail(): ...
"""


def test_a_module_that_is_imported_twice_declares_each_handler_once(module):
    runpy.run_path(str(module("shop_main", MAIN)), run_name="__main__")
    again = import_module("shop_main")
    assert [one.function for one in again.svc._runtime.declarations] == [again.mail.function]


def test_reimporting_a_failed_handler_module_raises_the_original_error(module):
    module("shop_main", MAIN + "1 / 0")
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            import_module("shop_main")


def test_duplicate_task_name_from_two_modules_or_a_loop_is_rejected(module):
    source = "from shop_core import svc\nfor _ in range({}): svc.task(name={!r})(lambda: None)"
    module("shop_a", source.format(1, "mail"))
    module("shop_b", source.format(1, "mail"))
    module("shop_loop", source.format(2, "other"))
    import_module("shop_a")
    for name in ("shop_b", "shop_loop"):
        with pytest.raises(ValueError, match="already has the task"):
            import_module(name)


@pytest.mark.parametrize("kind", ["recipes", "recipes.sync"])
@pytest.mark.asyncio
async def test_service_start_imports_included_modules_and_logs_their_handlers(module, node, namespace, caplog, kind):
    options = {"include": ["shop_tasks"], "endpoints": node.endpoint, "namespace": namespace}
    module("shop_core", f"from {kind} import Service\nsvc = Service('shop', **{options!r})")
    module("shop_tasks", "from shop_core import svc\n@svc.task\ndef mail(): ...")
    module("shop_late", "from shop_core import svc\n@svc.task\ndef late(): ...")
    svc = import_module("shop_core").svc
    caplog.set_level(logging.INFO, "recipes.service")

    async def run(method):
        await (method() if kind == "recipes" else asyncio.to_thread(method))

    assert "shop_tasks" not in sys.modules
    await run(svc.start)
    try:
        assert "service shop runs: task 'shop.mail'" in caplog.messages
        import_module("shop_late")
        assert "the task 'shop.late' was declared after the start" in caplog.text
    finally:
        await run(svc.stop)


def test_invalid_service_include_raises_an_error_that_names_the_fix():
    for include in ("shop.tasks", [sys], [".tasks"], None):
        with pytest.raises(TypeError, match="expected a list of absolute module names"):
            Service("shop", include=include)
    with pytest.raises(ModuleNotFoundError) as raised:
        sync.Service("shop", include=["shop_missing"]).start()
    assert raised.value.__notes__ == ["service 'shop' lists 'shop_missing' in include="]


@pytest.mark.parametrize(
    ("urls", "consume", "serving", "warns"),
    [
        ("shop_urls", True, False, True),
        ("shop_urls", False, False, False),
        ("sys", True, False, False),
        ("sys", True, True, True),
    ],
)
def test_service_warns_about_missing_handlers_only_when_it_should_run_some(
    monkeypatch, caplog, urls, consume, serving, warns
):
    settings = SimpleNamespace(configured=True, ROOT_URLCONF=urls)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    report_start("shop", Service("shop")._runtime.declarations, Workload() if consume else None, serving=serving)
    assert ("starts without handlers" in caplog.text) == warns


@pytest.mark.parametrize("kind", ["recipes", "recipes.sync"])
def test_service_tasks_has_those_of_included_modules_and_is_read_only(module, kind):
    module("shop_core", f"from {kind} import Service\nsvc = Service('shop', include=['shop_tasks'])")
    module("shop_tasks", "from shop_core import svc\n@svc.task\ndef mail(): ...\n@svc.cron(60)\ndef sweep(): ...")
    svc = import_module("shop_core").svc
    tasks = svc.tasks
    late = svc.task(name="late")(lambda: None)
    assert tasks == {"shop.mail": sys.modules["shop_tasks"].mail, "late": late}
    with pytest.raises(TypeError):
        tasks["other"] = late
