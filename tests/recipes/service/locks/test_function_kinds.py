"""Each decorator with each kind of function, on both kinds of service: its code runs, or an error says why not."""

from __future__ import annotations

import asyncio
import inspect
import re
from contextlib import asynccontextmanager, contextmanager
from functools import wraps

import pytest
from tornado import gen, web

from recipes import Client, Fire, Job, Leadership, Lock, Service, sync
from tests.support.waiting import eventually, until

RUNS = None
IS_ASYNC = "is async: use a plain def"
GENERATOR = "is a generator function|only created a (generator|context manager)"
MANAGER = "is a context manager"
UNLOCKED = "coroutine would run unlocked"
NOT_AWAITED = "a decorator returned its coroutine"
UNBOUND = "no instance or class"

# The four columns are: a handler of an async service, a locked function of an async service, and the same two for a
# blocking service.
OUTCOMES = {
    "plain": (RUNS, RUNS, RUNS, RUNS),
    "async": (RUNS, RUNS, IS_ASYNC, IS_ASYNC),
    "generator": (GENERATOR,) * 4,
    "async generator": (GENERATOR,) * 4,
    "context manager": (MANAGER, RUNS, MANAGER, RUNS),
    "async context manager": (MANAGER, RUNS, MANAGER, IS_ASYNC),
    "bound method": (RUNS, RUNS, RUNS, RUNS),
    "unbound method": (UNBOUND, RUNS, UNBOUND, RUNS),
    "wrapped plain": (RUNS, RUNS, RUNS, RUNS),
    "wrapped async": (RUNS, UNLOCKED, RUNS, UNLOCKED),
    "wrapped generator": (GENERATOR,) * 4,
    "wrapped async generator": (GENERATOR,) * 4,
    "wrapped context manager": (GENERATOR,) * 4,
    "async-wrapped plain": (RUNS, RUNS, IS_ASYNC, IS_ASYNC),
    "async-wrapped async": (NOT_AWAITED, NOT_AWAITED, IS_ASYNC, IS_ASYNC),
    "async-wrapped generator": (GENERATOR, GENERATOR, IS_ASYNC, IS_ASYNC),
}

DECORATORS = {
    "locked": lambda svc: svc.locked("orders"),
    "task": lambda svc: svc.task(name="ship"),
    "subscribe": lambda svc: svc.subscribe("orders"),
    "broadcast": lambda svc: svc.subscribe("orders", broadcast=True),
    "cron": lambda svc: svc.cron(1),
    "leader": lambda svc: svc.leader("planner"),
}


@pytest.fixture
def endpoint(node):
    return node.endpoint


def function_of(kind: str, code, annotation: type):
    def plain(item):
        code()

    async def coroutine(item):
        code()

    def generator(item):
        yield code()

    async def async_generator(item):
        yield code()

    class Shop:
        def method(self, item):
            code()

    for function in (plain, coroutine, generator, async_generator, Shop.method):
        function.__annotations__ = {"item": annotation}
    inner = {
        "plain": plain,
        "async": coroutine,
        "generator": generator,
        "async generator": async_generator,
        "context manager": contextmanager(generator),
        "async context manager": asynccontextmanager(async_generator),
        "bound method": Shop().method,
        "unbound method": Shop.method,
    }[kind.rpartition("wrapped ")[2]]

    @wraps(inner)
    def wrapper(*args, **kwargs):
        return inner(*args, **kwargs)

    @wraps(inner)
    async def async_wrapper(*args, **kwargs):
        return inner(*args, **kwargs)

    return {"wrapped": wrapper, "async-wrapped": async_wrapper}.get(kind.partition(" ")[0], inner)


async def call(function, *args):
    """Call a function as its kind requires."""
    result = await asyncio.to_thread(function, *args)
    if inspect.iscoroutine(result):
        await result
    elif hasattr(result, "__aenter__"):
        async with result:
            pass
    elif hasattr(result, "__enter__"):
        await asyncio.to_thread(result(lambda: None))


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize("service", [Service, sync.Service], ids=["async", "blocking"])
@pytest.mark.parametrize("kind", OUTCOMES)
@pytest.mark.parametrize(
    "decorator", [pytest.param(name, marks=pytest.mark.slow) if name == "cron" else name for name in DECORATORS]
)
async def test_decorated_function_runs_or_fails_clearly(make, store, caplog, decorator, kind, service):
    is_locked = decorator == "locked"
    expected = OUTCOMES[kind][2 * (service is sync.Service) + is_locked]
    svc = make(service)
    holders = []
    annotation = {"leader": Leadership, "cron": Fire}.get(decorator, str)
    function = function_of(kind, lambda: holders.append(sync.Lock(store, "orders").holder()), annotation)
    try:
        decorated = DECORATORS[decorator](svc)(function)
        if is_locked:
            await (call(decorated, object(), "7") if kind == "unbound method" else call(decorated, "7"))
        else:
            await call(svc.start)
            try:
                await (call(decorated.enqueue, "7") if decorator == "task" else call(svc.publish, "orders", "7"))
                await eventually(lambda: holders or "TypeError" in caplog.text)
            finally:
                await call(svc.stop)
        report = caplog.text
    except TypeError as error:
        report = str(error)
    if expected is RUNS:
        assert holders, report
        assert (holders[0] is not None) == is_locked
    else:
        assert re.search(expected, report)
        assert not holders
    assert sync.Lock(store, "orders").holder() is None


def test_locked_function_that_returns_a_generator_warns_once(make, caplog):
    rows = make(sync.Service).locked("orders")(lambda: (row for row in "ab"))
    assert list(rows()) == list(rows()) == ["a", "b"]
    assert caplog.text.count("returned a generator, whose code runs without the lock") == 1


def test_generator_holds_the_lock_with_a_block_inside_it(make, store):
    def rows():
        with make(sync.Service).lock("orders"):
            yield

    assert [sync.Lock(store, "orders").try_acquire() for _ in rows()] == [None]
    assert sync.Lock(store, "orders").holder() is None


def test_blocking_service_warns_that_a_wrapped_async_handler_gets_blocking_objects(make, caplog):
    svc = make(sync.Service)
    runs = []
    ship = svc.task(name="ship")(function_of("wrapped async", lambda: runs.append(True), Job))
    with svc:
        ship.enqueue()
        ship.enqueue()
        until(lambda: len(runs) == 2)
    assert caplog.text.count("is async behind a plain wrapper") == 1


@pytest.mark.asyncio
async def test_locked_plain_context_manager_in_async_code_names_the_async_form(make):
    locked = make().locked("orders")
    plain = locked(function_of("context manager", list, str))
    with pytest.raises(RuntimeError, match="use @asynccontextmanager"), plain("7"):
        pass
    async with locked(function_of("async context manager", list, str))("7") as value:
        assert value == []


def starting(start, function):
    """Return a plain wrapper that only starts an async function."""
    return wraps(function)(lambda: start(function()))


@pytest.mark.asyncio
@pytest.mark.parametrize("wrapper", ["gen.coroutine", "task", "another thread"])
async def test_lock_is_held_until_the_future_of_a_hidden_function_is_done(make, kv: Client, wrapper):
    loop = asyncio.get_running_loop()
    may_finish = loop.create_future()

    def generator():
        return (yield may_finish)

    async def coroutine():
        return await may_finish

    function = {
        "gen.coroutine": gen.coroutine(generator),
        "task": starting(asyncio.ensure_future, coroutine),
        "another thread": starting(lambda work: asyncio.run_coroutine_threadsafe(work, loop), coroutine),
    }[wrapper]
    locked = make(sync.Service).locked("orders")(function)
    if wrapper == "another thread":
        future = asyncio.wrap_future(await asyncio.to_thread(locked))
    else:
        future = locked()
        with pytest.raises(RuntimeError, match="would wait for another task of the event loop"):
            locked()
    assert await Lock(kv, "orders").try_acquire() is None
    may_finish.set_result(7)
    assert await future == 7
    async with Lock(kv, "orders", timeout=30):
        pass


@pytest.mark.asyncio
async def test_task_in_which_an_async_wrapper_starts_its_function_runs_under_the_lock(make, kv: Client):
    async def holder():
        await kv.get("a round trip, after which an early release would have been sent")
        return await Lock(kv, "orders").holder()

    @make().locked("orders")
    @wraps(holder)
    async def start():
        return asyncio.create_task(holder())

    assert await (await start()) is not None


@pytest.mark.asyncio
async def test_any_other_future_is_returned_with_the_lock_released(make, kv: Client):
    future = asyncio.get_running_loop().create_future()

    async def coroutine():
        return future

    @wraps(coroutine)
    async def awaiting():
        return await coroutine()

    def plain():
        return future

    locked = make().locked("orders")
    assert await locked(coroutine)() is await locked(awaiting)() is future
    assert await asyncio.to_thread(locked(wraps(plain)(lambda: plain()))) is future
    assert await Lock(kv, "orders").holder() is None


@pytest.mark.asyncio
async def test_async_function_behind_a_plain_wrapper_names_the_order_that_works(make):
    class Handler:
        current_user = "ada"

    async def deposit(self):
        return "done"

    svc = make()
    locked = svc.locked("orders")
    async with svc:
        with pytest.raises(RuntimeError, match="change the order of the decorators"):
            locked(web.authenticated(deposit))(Handler())
        with pytest.raises(TypeError, match="change the order of the decorators"):
            await asyncio.to_thread(locked(web.authenticated(deposit)), Handler())
        with pytest.raises(RuntimeError, match="a decorator hides its generator"):
            locked(function_of("wrapped generator", list, str))("7")
        assert await web.authenticated(locked(deposit))(Handler()) == "done"
