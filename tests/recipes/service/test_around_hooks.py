"""``@svc.around``, through the test harness."""

from __future__ import annotations

import asyncio
import threading
from contextlib import contextmanager, suppress
from contextvars import ContextVar

import pytest

from recipes import Leadership, Queue, Service, sync
from recipes.testing.plugin import kv_env, kv_service
from tests.support.waiting import eventually

__all__ = ["kv_env", "kv_service"]

current: ContextVar[object] = ContextVar("current", default=None)


def remember_call(call):
    token = current.set((call.kind, call.name, dict(call.arguments), threading.current_thread()))
    try:
        yield
    finally:
        # reset() raises if the hook is resumed in a different context from the one in which it started.
        current.reset(token)


def call_in_context() -> tuple:
    *call, thread = current.get()
    assert thread is threading.current_thread()
    return tuple(call)


@pytest.mark.asyncio
async def test_sync_middleware_hook_runs_in_the_thread_and_context_of_every_handler_kind(kv_service):
    svc, seen = Service("shop", pools=["default"]), []

    def note(_: object = None) -> None:
        seen.append(call_in_context())

    async def note_on_loop(order: int) -> None:
        note()

    @svc.task(max_tries=1, on_dead_letter=note, pool="other")
    def charge(order: int) -> None:
        note()
        raise OSError("declined")

    @svc.subscribe("orders")
    def receive(order: int) -> None:
        note()

    @svc.cron("0 3 29 2 *")
    def sweep() -> None:
        note()

    @svc.leader("janitor")
    def lead(leadership: Leadership) -> None:
        note()
        released.wait()

    released = threading.Event()
    ship = svc.task(name="ship")(note_on_loop)
    wrapped = svc.task(name="wrapped")(lambda order: note_on_loop(order))
    # The hook also wraps the handlers that were declared before it.
    svc.around(remember_call)
    harness = kv_service(svc, workers=True)
    async with svc:
        try:
            for order, task in enumerate((charge, ship, wrapped)):
                await task.enqueue(order)
            await svc.publish("orders", "3")
            await harness.afire(sweep)
            await harness.arun_until_idle(allow_dead_letters=True)
            await eventually(lambda: ("leader", "leaders/shop/janitor", {}) in seen)
        finally:
            await svc.drain()
            released.set()
    assert {(kind, name): arguments.get("order") for kind, name, arguments in seen} == {
        ("task", "shop.charge"): 0,
        ("task", "ship"): 1,
        ("task", "wrapped"): 2,
        ("subscription", "orders"): 3,
        ("cron", "shop.sweep"): None,
        ("leader", "leaders/shop/janitor"): None,
        ("dead_letter", "shop.charge"): None,
    }


def test_middleware_hooks_nest_and_can_suppress_or_raise_handler_errors(kv_service):
    svc, log = sync.Service("shop"), []

    @svc.around
    def outer(call):
        assert isinstance(call.context, sync.Job)
        log.append((call.context.headers["tenant"], call.context.tries))
        with suppress(KeyError):
            yield

    @svc.around
    def transaction(call):
        try:
            yield
        except Exception as error:
            log.append(repr(error))
            raise
        raise OSError("the commit failed")

    @svc.task
    def charge(job: sync.Job) -> None:
        if job.tries == 1:
            raise ValueError("declined")
        if job.tries == 3:
            raise KeyError("gone")

    harness = kv_service(svc)
    with svc:
        charge.options(headers={"tenant": "ada"}).enqueue()
        harness.run_until_idle()
    assert log == [("ada", 1), "ValueError('declined')", ("ada", 2), ("ada", 3), "KeyError('gone')"]


@pytest.mark.asyncio
async def test_async_middleware_hook_sees_a_handler_timeout_but_is_skipped_for_invalid_arguments(kv_service):
    svc, log = Service("shop"), []

    @svc.around
    async def session(call):
        log.append(asyncio.current_task())
        try:
            yield
        except asyncio.CancelledError:
            log.append("rolled back")
            raise

    @svc.task(timeout=0.05, max_tries=1)
    async def hang(order: int) -> None:
        log.append(asyncio.current_task())
        await asyncio.Future()

    svc.task(name="invalid")(hang.function)
    harness = kv_service(svc)
    async with svc:
        await Queue(svc.client, "invalid").put({"order": "seven"})
        await hang.enqueue(7)
        await harness.arun_until_idle(allow_dead_letters=True)
        assert len(await harness.adead_letters()) == 2
        with pytest.raises(RuntimeError, match=r"call around\(\) before starting it"):
            svc.around(session)
    assert log == [log[0], log[0], "rolled back"]


async def async_hook(call):
    yield


def without_parameter():
    yield


@pytest.mark.parametrize(
    ("hook", "message"),
    [
        (print, "expected a function that yields once"),
        (contextmanager(remember_call), "without @contextmanager"),
        (without_parameter, "declare one parameter"),
        (async_hook, "is async: use a plain def"),
    ],
)
def test_service_rejects_an_invalid_middleware_hook_with_type_error(hook, message):
    with pytest.raises(TypeError, match=message):
        sync.Service("shop").around(hook)


def test_service_rejects_async_middleware_with_a_sync_handler_whichever_is_declared_first():
    first, second = Service("shop"), Service("shop")
    first.around(async_hook)
    # A health check is not a handler, so a plain function is allowed here.
    first.register(port=80, check=lambda: True)
    with pytest.raises(TypeError, match="cannot run on the thread of @task"):
        first.task(name="plain")(lambda: None)
    second.task(name="plain")(lambda: None)
    with pytest.raises(TypeError, match="cannot run on the thread of @task"):
        second.around(async_hook)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_async", [False, True])
async def test_middleware_hook_that_does_not_yield_is_named_in_the_job_error(kv_service, is_async):
    svc = Service("shop")

    def skip(call):
        if call.name != "mail":
            yield

    async def skip_on_loop(call):
        if call.name != "mail":
            yield

    async def send_on_loop() -> None: ...

    svc.around(skip_on_loop if is_async else skip)
    mail = svc.task(name="mail", max_tries=1)(send_on_loop if is_async else lambda: None)
    harness = kv_service(svc)
    async with svc:
        job_id = await mail.enqueue()
        await harness.arun_until_idle(allow_dead_letters=True)
        error = (await mail.status(job_id)).error
    assert "skip" in error
    assert "returned without yielding" in error
