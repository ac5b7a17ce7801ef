"""Every public call with a timeout names the endpoint and the failure to connect if the store is unreachable."""

from __future__ import annotations

import asyncio
import inspect
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

import recipes
from recipes import Client, sync
from recipes.client.auth import Auth
from recipes.client.cluster import Cluster
from recipes.client.maintenance import Alarm, Maintenance
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.timeouts import short_timeout, why_unavailable
from tests.support.certificates import TestAuthority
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


class Front:
    """A TLS endpoint in front of a node, which can stop listening or present another CA's certificate."""

    def __init__(self, proxy: FaultProxy, directory: Path) -> None:
        self.authority = TestAuthority(directory)
        self._directory = directory
        self._proxy = proxy
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.set_alpn_protocols(["h2"])
        self.port = free_port()
        self.endpoint = f"127.0.0.1:{self.port}"

    async def start(self) -> None:
        self._present(self.authority)
        self.server = await asyncio.start_server(self._proxy._accept, "127.0.0.1", self.port, ssl=self._context)

    def _present(self, authority: TestAuthority) -> None:
        pair = authority.server()
        self._context.load_cert_chain(pair.cert, pair.key)

    def fail(self, fault: str) -> None:
        if fault == "wrong port":
            self.server.close()
        else:
            self._present(TestAuthority(self._directory, "other"))
        self._proxy.cut()


@pytest_asyncio.fixture
async def front(node: EmbeddedNode, tmp_path: Path) -> AsyncIterator[Front]:
    async with FaultProxy(node.endpoint) as proxy:
        front = Front(proxy, tmp_path)
        await front.start()
        yield front
        front.server.close()


def timed_methods(cls: type) -> dict[str, Callable[..., Any]]:
    return {
        f"{cls.__name__}.{name}": method
        for name, method in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_") and "timeout" in inspect.signature(method).parameters
    }


def call_of(subject: object, method: Callable[..., Any]) -> Callable[[], Awaitable[object]]:
    _, *parameters = inspect.signature(method).parameters.values()
    required = [one.name for one in parameters if one.default is one.empty and one.kind is not one.VAR_POSITIONAL]
    return lambda: method(subject, **{name: ARGUMENTS[name] for name in required}, timeout=TIMEOUT)


async def prepare_calls(svc: recipes.Service, stack: AsyncExitStack) -> dict[str, Callable[[], Awaitable[object]]]:
    """Open one object of each class while the store is reachable, and return a call of each method with a timeout."""
    kv = svc.client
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
                calls |= {name: call_of(subject, method) for name, method in timed_methods(cls).items()}

    async def read(transaction: Any) -> None:
        await transaction.get("a")

    async def wait_for_update() -> None:
        with suppress(TimeoutError):
            await registration.update(weight=3, timeout=TIMEOUT)
        await registration.registered(timeout=TIMEOUT)

    async def exhaust_limiter() -> None:
        for _ in range(2):
            await limiter.acquire(timeout=TIMEOUT)

    async def nothing() -> None: ...

    calls |= {
        "Client.scan": lambda: anext(kv.scan("a", timeout=TIMEOUT)),
        "ConfigStore.stage": lambda: config.store.stage({}, percent=10, timeout=TIMEOUT),
        "ConfigStore.widen": lambda: config.store.widen(percent=20, timeout=TIMEOUT),
        "Counter.set": lambda: recipes.Counter(kv, "counter").set(1, timeout=TIMEOUT),
        "DoubleBarrier.leave": lambda: entered.leave(timeout=TIMEOUT),
        "Election.lead": lambda: enter(recipes.Election(kv, "lead").lead(timeout=TIMEOUT)),
        "HotConfig.publish": lambda: config.publish(Settings(), timeout=TIMEOUT),
        "HotConfig.stage": lambda: config.stage(Settings(), percent=10, timeout=TIMEOUT),
        # This call opens a connection of its own, which needs time to fail.
        "Maintenance.move_leader": lambda: kv.maintenance.move_leader(1, timeout=3),
        "Membership.open": lambda: group.join("new").open(timeout=TIMEOUT),
        "Once": lambda: enter(recipes.Once(kv, "once", timeout=TIMEOUT)),
        "Partitioner.open": lambda: recipes.Partitioner(kv, "new", 1).open(timeout=TIMEOUT),
        "Queue.discard": lambda: queue.discard(item, timeout=TIMEOUT),
        "Queue.hand_over": lambda: queue.hand_over(recipes.Queue(kv, "other"), timeout=TIMEOUT),
        "Queue.revive": lambda: queue.revive(item, timeout=TIMEOUT),
        "RateLimiter.acquire": exhaust_limiter,
        "Registration.open": lambda: registry.register("new", "127.0.0.1:1").open(timeout=TIMEOUT),
        "Registration.registered": wait_for_update,
        "Registration.update": lambda: registration.update(weight=2, timeout=TIMEOUT),
        "STM.run": lambda: recipes.STM(kv).run(read, timeout=TIMEOUT),
        "Service.limit": lambda: svc.limit("limit", 1, per=60, timeout=TIMEOUT).allow("a"),
        "Service.lock": lambda: enter(svc.lock("block", timeout=TIMEOUT)),
        "Service.locked": svc.locked("function", timeout=TIMEOUT)(nothing),
    }
    return {name: call for name, call in calls.items() if name not in HANDLER_TIMEOUTS}


async def message_of(call: Callable[[], Awaitable[object]]) -> str:
    try:
        return f"returned {await call()!r}"
    except Exception as error:
        return f"{type(error).__name__}: {error}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "cause"),
    [("wrong port", "connection refused"), pytest.param("wrong CA", "certificate", marks=pytest.mark.release)],
)
async def test_every_call_with_a_timeout_names_the_endpoint_and_the_cause(
    front: Front, namespace: str, monkeypatch: pytest.MonkeyPatch, fault: str, cause: str
) -> None:
    monkeypatch.setenv("KVCTL_CACERT", str(front.authority.file))
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", f"{SECONDS_MAX}s")
    svc = recipes.Service("shop", endpoints=f"https://{front.endpoint}", namespace=namespace)
    async with svc.client as kv:
        stack = AsyncExitStack()
        calls = await prepare_calls(svc, stack)
        front.fail(fault)
        await eventually(lambda: cause in kv._core.channel.outage_note)
        with short_timeout(kv, TIMEOUT):
            async with stack:
                messages = dict(zip(calls, await asyncio.gather(*map(message_of, calls.values())), strict=True))
    exported = filter(inspect.isclass, (getattr(recipes, name) for name in recipes.__all__))
    assert {name for cls in exported for name in timed_methods(cls)} - calls.keys() == HANDLER_TIMEOUTS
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
