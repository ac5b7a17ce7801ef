"""A bad declaration fails where it is made, with the fix in the message. None of this needs a cluster."""

from __future__ import annotations

import inspect
import multiprocessing
import subprocess
import sys
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import pytest

import recipes.sync
from recipes import Delivery, Fire, HeldLock, Job, Service
from recipes.service.handlers.handler_signature import HandlerSignature
from recipes.service.locks.lock_name import LockNameTemplate

if TYPE_CHECKING:
    from decimal import Decimal

    from recipes import HeldPermit


@dataclass
class Order:
    id: int


@pytest.fixture(params=[Service, recipes.sync.Service], ids=["async", "blocking"])
def svc(request):
    return request.param("orders")


def pay(order_id: int): ...
def nothing(): ...
def variadic(*ids: int): ...
def unresolved(amount: Decimal): ...
def unstorable(lock: threading.Thread): ...
def wrong_context(fire: Fire): ...
def unlocked(held: HeldLock): ...
def two_jobs(one: Job, other: Job): ...
def two_messages(one: Order, other: Order): ...
def only_delivery(delivery: Delivery): ...
def generator():
    yield


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda svc: svc.locked("orders/{id}")(pay), r"unknown placeholder \{id\}; use one of \{order_id\}"),
        (lambda svc: svc.locked("orders/{}")(pay), r"unknown placeholder \{\}"),
        (lambda svc: svc.locked("orders/{order_id")(pay), "expected '}'"),
        (lambda svc: svc.locked("a", limit=0)(pay), "limit"),
        (lambda svc: svc.locked("a", timeout=-1)(pay), "timeout"),
        (lambda svc: svc.locked(pay), "takes a lock name"),
        (lambda svc: svc.locked("a")(generator), "generator|yields"),
        (
            lambda svc: [svc.task(pay), svc.task(pay)],
            "already has the task 'orders.pay'; give one of them another name=",
        ),
        (lambda svc: svc.task("pay"), r"@svc.task\(name='pay'\)"),
        (lambda svc: svc.task(generator), "generator|yields"),
        (lambda svc: svc.task(lambda: None), "no stable name; give name="),
        (lambda svc: svc.subscribe("events")(variadic), "declare each parameter by name"),
        (lambda svc: svc.task(unresolved).enqueue(1), r"of 'amount' \(name 'Decimal' .* outside TYPE_CHECKING"),
        (lambda svc: svc.task(unstorable), "'lock: threading.Thread' cannot be stored as JSON"),
        (lambda svc: svc.task(wrong_context), "only @cron provides"),
        (lambda svc: svc.task(unlocked), "apply @locked below"),
        (lambda svc: svc.task(two_jobs), "ask for the same object"),
        (lambda svc: svc.task(max_tries=0)(pay), "max_tries"),
        (lambda svc: svc.task(concurrency=0)(pay), "concurrency"),
        (lambda svc: svc.task(name="a/b")(pay), "slash"),
        (lambda svc: svc.cron("0 25 * * *")(nothing), "25"),
        (lambda svc: svc.cron(nothing), "takes a schedule"),
        (lambda svc: svc.cron("@daily")(pay), "nothing provides 'order_id'"),
        (lambda svc: svc.cron("@daily", overlap="never"), "overlap"),
        (lambda svc: [svc.cron("@daily")(nothing), svc.cron("@hourly")(nothing)], "already has the cron job"),
        (lambda svc: svc.subscribe("events")(nothing), "one parameter for the message"),
        (lambda svc: svc.subscribe("events")(two_messages), "one parameter for the message"),
        (lambda svc: svc.subscribe("events")(unstorable), "'lock: threading.Thread' cannot be stored as JSON"),
        (lambda svc: [svc.subscribe("events")(pay), svc.subscribe("events")(only_delivery)], "another group="),
        (lambda svc: svc.leader("janitor")(nothing), "return once leadership.revoked is set"),
        (lambda svc: svc.leader(nothing), "takes a name"),
        (lambda svc: svc.register(), "needs port=8000"),
        (lambda svc: svc.register(port=70000), "port"),
        (lambda svc: svc.register(port=80, address="10.0.0.5:80"), "give only the host"),
        (lambda svc: svc.register(port=80, check="health"), "check='health': expected http://"),
        (lambda svc: [svc.register(port=80), svc.register(port=81)], "already registered"),
    ],
)
def test_invalid_handler_declaration_raises_an_error_that_names_the_fix(svc, declare, message):
    with pytest.raises((TypeError, ValueError), match=message):
        declare(svc)


def test_a_blocking_service_rejects_async_handlers():
    async def handler(): ...

    with pytest.raises(TypeError, match="import Service from recipes"):
        recipes.sync.Service("orders").task(handler)


def test_reading_config_before_service_start_raises_and_names_the_fix(svc):
    settings = svc.config("config/shop", Order, default=Order(1))
    with pytest.raises(RuntimeError, match="start its Service; 'flask run'"):
        _ = settings.current


def test_locked_and_task_decorators_keep_the_function_name_and_signature(svc):
    def ship(held: HeldLock, order: Order, express: bool = False) -> str:
        """Ship it."""

    locked = svc.locked("orders/{order.id}")(ship)
    assert (locked.__name__, locked.__doc__) == ("ship", "Ship it.")
    parameters = inspect.signature(locked).parameters
    assert [(name, one.annotation) for name, one in parameters.items()] == [("order", Order), ("express", bool)]
    task = svc.task(name="double")(lambda number: 2 * number)
    assert (task(21), task.name) == (42, "double")


def test_locked_decorator_resolves_a_none_return_annotation_for_fastapi(svc):
    def delete(only_in_stubs: multiprocessing.Queue[int]) -> None: ...

    assert inspect.signature(svc.locked("a")(delete)).return_annotation is None, "or FastAPI rejects status 204"


def test_handler_context_parameter_may_be_optional_or_annotated():
    def optional(held: HeldLock | None = None): ...
    def annotated(held: Annotated[HeldLock, "the lock"]): ...
    def for_type_checkers(held: HeldPermit | None = None): ...
    def ordinary(held: list[HeldPermit]): ...

    contexts = [HandlerSignature(one, "locked").context for one in (optional, annotated, for_type_checkers, ordinary)]
    assert contexts == ["held", "held", "held", None]


def test_chained_task_options_calls_accumulate(svc):
    assert svc.task(pay).options(delay=60).options(id="once")._options == {"delay": 60, "id": "once", "headers": {}}


@pytest.mark.parametrize(("value", "name"), [(7, "orders/7"), ("a/b", "orders/a%2Fb"), ("a%2Fb", "orders/a%252Fb")])
def test_lock_name_template_escapes_argument_values(value, name):
    assert LockNameTemplate("orders/{order_id}", HandlerSignature(pay, "locked")).fill({"order_id": value}) == name


def test_lock_name_template_rejects_an_argument_without_stable_text():
    with pytest.raises(TypeError, match="no stable text"):
        LockNameTemplate("{order_id}", HandlerSignature(pay, "locked")).fill({"order_id": object()})


@pytest.mark.slow
def test_declaring_handlers_starts_no_thread_and_importing_lock_loads_no_service_module():
    program = """
import sys, threading
from recipes import Lock
assert not [name for name in sys.modules if name.startswith(("recipes.service", "recipes.integrations"))]
from recipes.sync import Service
svc = Service("orders")
svc.register(port=8000)
svc.discover("billing")
svc.task(name="a")(lambda: None)
svc.cron("@daily", name="b")(lambda: None)
svc.subscribe("events")(lambda event: None)
assert threading.active_count() == 1
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=60)


@pytest.mark.parametrize(
    ("method", "args"),
    [("enqueue", (7,)), ("prepare", (7,)), ("cancel", ("id",)), ("stats", ()), ("schedule", ("daily", 60))],
)
def test_forgotten_await_warning_names_the_task_and_the_method(method, args):
    task = Service("orders").task(name="orders.pay")(lambda order_id=0: None)
    with pytest.warns(RuntimeWarning, match=f"coroutine 'orders.pay.{method}' was never awaited"):
        getattr(task, method)(*args)


@pytest.mark.parametrize("broadcast", [False, True])
def test_subscribing_one_function_twice_recommends_a_subscription_for_each_connection(broadcast):
    svc = Service("front")

    def connect():
        @svc.subscribe("parcels", broadcast=broadcast)
        async def push(text: str): ...

    connect()
    with pytest.raises(ValueError, match=r"Topic\(svc.client, NAME\).subscribe\(\).*ServiceWebSocket.listen"):
        connect()


def test_subscribing_two_functions_to_one_group_recommends_only_another_group():
    svc = Service("front")
    svc.subscribe("events")(pay)
    with pytest.raises(ValueError, match="another group=") as raised:
        svc.subscribe("events")(only_delivery)
    assert "ServiceWebSocket" not in str(raised.value)


@pytest.mark.parametrize("limit", ["keep_messages", "keep_seconds", "keep_bytes"])
def test_read_only_topic_cannot_declare_limits(limit):
    with pytest.raises(TypeError, match="declare them in the service that publishes"):
        Service("front").topic("events", read_only=True, **{limit: 100_000})
