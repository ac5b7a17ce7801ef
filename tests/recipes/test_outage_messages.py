"""Every public call with a timeout names the endpoint and the failure to connect if the store is unreachable."""

from __future__ import annotations

import asyncio
import inspect
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import pytest_asyncio

import recipes
from recipes import Client, sync
from recipes._core.blocking import blocking_call
from recipes.client.auth import Auth
from recipes.client.cluster import Cluster
from recipes.client.maintenance import Alarm, Maintenance
from recipes.sync._proxy import wrap
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.timeouts import short_timeout, why_unavailable
from tests.recipes.tls_front import Front
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio

TIMEOUT = 0.1

HANDLER_TIMEOUTS = {
    *("Cron.run", "GroupSubscriber.run", "Queue.run", "Work.run"),
    *("Service.cron", "Service.subscribe", "Service.task"),
}
"""These methods' timeout limits a handler, and not a wait for the store."""


@dataclass
class Settings:
    colour: str = "red"


ARGUMENTS = {
    **dict.fromkeys(["data", "item_id", "job_id", "key", "name", "password", "prefix", "role", "user", "worker"], "a"),
    **dict.fromkeys(["done", "lease", "member", "old", "revision", "ttl", "version"], 1),
    "access": "read",
    "alarm": Alarm(1, "nospace"),
    "changes": {"colour": "blue"},
    "compute": abs,
    "condition": lambda _: False,
    "document": "{}",
    "peer_urls": ["http://127.0.0.1:1"],
    "value": "a",
    "values": ["a"],
}
"""A valid value for each required parameter."""


@pytest_asyncio.fixture
async def front(node: EmbeddedNode, tmp_path: Path) -> AsyncIterator[Front]:
    async with FaultProxy(node.endpoint) as proxy:
        front = Front(proxy, tmp_path)
        await front.start()
        yield front
        front.server.close()


async def in_new_thread(call: Callable[[], object]) -> object:
    with ThreadPoolExecutor(1) as pool:
        return await asyncio.wrap_future(pool.submit(call))


class ThroughProxy:
    """Makes each call of an object's method through its blocking proxy, in a thread."""

    def __init__(self, subject: object) -> None:
        self._proxy = wrap(subject)

    def __getattr__(self, name: str) -> Callable[..., Awaitable[object]]:
        method = getattr(self._proxy, name)
        return lambda *arguments, **options: in_new_thread(partial(method, *wrap(arguments), **options))


def timed_methods(cls: type) -> dict[str, Callable[..., Any]]:
    return {
        f"{cls.__name__}.{name}": method
        for name, method in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_") and "timeout" in inspect.signature(method).parameters
    }


def call_of(subject: object, method: Callable[..., Any]) -> Callable[[], Awaitable[object]]:
    _, *parameters = inspect.signature(method).parameters.values()
    required = [one.name for one in parameters if one.default is one.empty and one.kind is not one.VAR_POSITIONAL]
    return lambda: getattr(subject, method.__name__)(**{name: ARGUMENTS[name] for name in required}, timeout=TIMEOUT)


async def prepare_calls(
    svc: recipes.Service | sync.Service, kv: Client, stack: AsyncExitStack
) -> dict[str, Callable[[], Awaitable[object]]]:
    """Open one object of each class while the store is reachable, and return a call of each method with a timeout."""
    is_blocking = isinstance(svc, sync.Service)
    api = ThroughProxy if is_blocking else lambda subject: subject
    enter = stack.enter_async_context
    cache = await enter(recipes.Cache(kv, "cache"))
    config = await enter(recipes.HotConfig(kv, "config", model=Settings, default=Settings()))
    group_view = await enter(recipes.Group(kv, "empty").view())
    group = recipes.Group(kv, "group")
    registry = recipes.Registry(kv)
    registration = await enter(registry.register("shop", "127.0.0.1:1"))
    topic = recipes.Topic(kv, "topic")
    queue = recipes.Queue(kv, "queue")
    await queue.put("a")
    item = await queue.pop()
    work = recipes.Work(kv, "work")
    worker = await enter(work.worker())
    await work.submit("a")
    partitioner = await enter(recipes.Partitioner(kv, "partitioner", 1))
    await partitioner.next()
    limiter = await enter(recipes.RateLimiter(kv, "limiter", 0.001))
    entered = recipes.DoubleBarrier(kv, "entered", 1)
    await entered.enter()
    subjects = [
        *(kv, kv.auth, kv.cluster, kv.maintenance, await enter(kv.watch("quiet")), recipes.Session(kv)),
        *(cache, cache.changes(), group_view, group_view.changes(), await enter(group.join())),
        *(config, config.store, registration, await enter(registry.discover("absent"))),
        *(topic, await enter(topic.subscribe()), await enter(topic.consume("group", shards=1))),
        *(queue, await enter(queue.consumer()), work, worker, await worker.next(), await enter(work.view())),
        partitioner,
        await enter(recipes.Cron(kv, "cron", "0 0 29 2 *")),
        recipes.Barrier(kv, "barrier"),
        recipes.CountDownLatch(kv, "latch", 1),
        recipes.Counter(kv, "counter"),
        recipes.DoubleBarrier(kv, "double", 2),
        recipes.Election(kv, "election"),
        recipes.IdSequence(kv, "ids"),
        recipes.Lock(kv, "lock"),
        recipes.MultiLock(kv, ["first", "second"]),
        recipes.Once(kv, "once"),
        recipes.RWLock(kv, "rwlock"),
        recipes.RWLock(kv, "rwlock").read_lock(),
        recipes.Semaphore(kv, "semaphore", 2),
    ]
    calls = {}
    for subject in subjects:
        for cls in type(subject).__mro__:
            if cls.__name__ in recipes.__all__ or cls in (Auth, Cluster, Maintenance):
                calls |= {name: call_of(api(subject), method) for name, method in timed_methods(cls).items()}

    async def read(transaction: Any) -> None:
        await transaction.get("a")

    async def wait_for_update() -> None:
        with suppress(TimeoutError):
            await api(registration).update(weight=3, timeout=TIMEOUT)
        await api(registration).registered(timeout=TIMEOUT)

    async def exhaust_limiter() -> None:
        for _ in range(2):
            await api(limiter).acquire(timeout=TIMEOUT)

    async def nothing() -> None: ...

    calls |= {
        "Client.scan": lambda: anext(kv.scan("a", timeout=TIMEOUT)),
        "ConfigStore.stage": lambda: api(config.store).stage({}, percent=10, timeout=TIMEOUT),
        "ConfigStore.widen": lambda: api(config.store).widen(percent=20, timeout=TIMEOUT),
        "Counter.set": lambda: api(recipes.Counter(kv, "counter")).set(1, timeout=TIMEOUT),
        "DoubleBarrier.leave": lambda: api(entered).leave(timeout=TIMEOUT),
        "Election.lead": lambda: enter(recipes.Election(kv, "lead").lead(timeout=TIMEOUT)),
        "HotConfig.publish": lambda: api(config).publish(Settings(), timeout=TIMEOUT),
        "HotConfig.stage": lambda: api(config).stage(Settings(), percent=10, timeout=TIMEOUT),
        # This call opens a connection of its own, which needs time to fail.
        "Maintenance.move_leader": lambda: api(kv.maintenance).move_leader(1, timeout=3),
        "Membership.open": lambda: api(group.join("new")).open(timeout=TIMEOUT),
        "Once": lambda: enter(recipes.Once(kv, "once", timeout=TIMEOUT)),
        "Partitioner.open": lambda: api(recipes.Partitioner(kv, "new", 1)).open(timeout=TIMEOUT),
        "Queue.discard": lambda: api(queue).discard(item, timeout=TIMEOUT),
        "Queue.hand_over": lambda: api(queue).hand_over(recipes.Queue(kv, "other"), timeout=TIMEOUT),
        "Queue.revive": lambda: api(queue).revive(item, timeout=TIMEOUT),
        "RateLimiter.acquire": exhaust_limiter,
        "Registration.open": lambda: api(registry.register("new", "127.0.0.1:1")).open(timeout=TIMEOUT),
        "Registration.registered": wait_for_update,
        "Registration.update": lambda: api(registration).update(weight=2, timeout=TIMEOUT),
        "STM.run": lambda: recipes.STM(kv).run(read, timeout=TIMEOUT),
        "Service.limit": lambda: svc.limit("limit", 1, per=60, timeout=TIMEOUT).allow("a"),
        "Service.lock": lambda: enter(svc.lock("block", timeout=TIMEOUT)),
        "Service.locked": lambda: svc.locked("function", timeout=TIMEOUT)(nothing)(),
    }
    if is_blocking:
        client = svc.client
        blocking_calls = {
            "Client.scan": lambda: next(client.scan("a", timeout=TIMEOUT)),
            "Election.lead": lambda: sync.Election(client, "lead").lead(timeout=TIMEOUT).__enter__(),
            "Once": lambda: sync.Once(client, "once", timeout=TIMEOUT).__enter__(),
            "STM.run": lambda: sync.STM(client).run(lambda transaction: transaction.get("a"), timeout=TIMEOUT),
            "Service.limit": calls["Service.limit"],
            "Service.lock": lambda: svc.lock("block", timeout=TIMEOUT).__enter__(),
            "Service.locked": svc.locked("function", timeout=TIMEOUT)(lambda: None),
        }
        calls |= {name: partial(in_new_thread, call) for name, call in blocking_calls.items()}
    return {name: call for name, call in calls.items() if name not in HANDLER_TIMEOUTS}


async def message_of(call: Callable[[], Awaitable[object]]) -> str:
    try:
        return f"returned {await call()!r}"
    except Exception as error:
        return f"{type(error).__name__}: {error}"


@pytest.mark.slow
@pytest.mark.parametrize("package", [recipes, pytest.param(sync, marks=pytest.mark.release)], ids=["async", "blocking"])
@pytest.mark.parametrize(
    ("fault", "cause"),
    [("wrong port", "connection refused"), pytest.param("wrong CA", "certificate", marks=pytest.mark.release)],
)
async def test_every_call_with_a_timeout_names_the_endpoint_and_the_cause(
    front: Front, namespace: str, monkeypatch: pytest.MonkeyPatch, package: ModuleType, fault: str, cause: str
) -> None:
    monkeypatch.setenv("KVCTL_CACERT", str(front.authority.file))
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", f"{SECONDS_MAX}s")
    svc = package.Service("shop", endpoints=f"https://{front.endpoint}", namespace=namespace)
    loop = asyncio.get_running_loop()

    async def collect_messages(kv: Client) -> dict[str, str]:
        async with kv:
            stack = AsyncExitStack()
            calls = await prepare_calls(svc, kv, stack)
            loop.call_soon_threadsafe(front.fail, fault)
            await eventually(lambda: cause in kv._core.channel.outage_note)
            with short_timeout(kv, TIMEOUT):
                async with stack:
                    return dict(zip(calls, await asyncio.gather(*map(message_of, calls.values())), strict=True))

    if package is sync:
        # The objects behind blocking proxies belong to the library's background loop.
        messages = await asyncio.to_thread(blocking_call.run, collect_messages(svc.client._inner))
    else:
        messages = await collect_messages(svc.client)
    exported = filter(inspect.isclass, (getattr(package, name) for name in package.__all__))
    untested = {name for cls in exported for name in timed_methods(cls)} - messages.keys()
    # A blocking event returns False at its timeout, so it has no message.
    assert untested - {"Event.wait"} == HANDLER_TIMEOUTS
    assert {name: text for name, text in messages.items() if front.endpoint not in text or cause not in text} == {}


async def test_blocking_lock_adds_the_cause_to_its_message() -> None:
    endpoint = f"127.0.0.1:{free_port()}"

    def acquire() -> None:
        with sync.Client(endpoint) as kv:
            sync.Lock(kv, "x").acquire(timeout=TIMEOUT)

    expected = f"lock 'x' was not acquired in 0.1 s; the cluster did not respond in time; .*{endpoint}"
    with pytest.raises(recipes.AcquireUnavailableError, match=expected):
        await asyncio.to_thread(acquire)


async def test_timeout_during_the_first_attempt_to_connect_names_the_endpoint() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"127.0.0.1:{silent.getsockname()[1]}"
        async with Client(endpoint, dial_timeout=SECONDS_MAX) as kv:
            with pytest.raises(recipes.WaitTimeoutError, match=f"; still connecting to {endpoint}$"):
                await recipes.Barrier(kv, "x").wait(timeout=0.01)


async def test_timeout_after_an_outage_has_ended_does_not_mention_it(node: EmbeddedNode) -> None:
    async with FaultProxy(node.endpoint) as proxy, Client(proxy.endpoint) as kv:
        proxy.cut()
        await why_unavailable(kv)
        proxy.restore()
        async with kv.watch("quiet") as events:
            await events.started()
            with pytest.raises(recipes.WaitTimeoutError, match=r"^no event in 0\.01 s$"):
                await events.next(0.01)
