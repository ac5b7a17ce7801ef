"""What a started service has declared works again after the cluster has rejected its requests, with any status."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError, Leadership, Lock, Registry, Service, Status
from recipes._core import rejected_watch
from recipes._core.leases import leased_key
from recipes.client import retry
from recipes.client.transport.channel import Channel
from recipes.client.transport.watch import Subscription
from recipes.ctl.operations.instance_status import set_status
from recipes.discovery.routing.resolver import Resolver
from recipes.errors import client_error
from recipes.jobs.queue.keys import CANCELLED
from recipes.testing import EmbeddedNode
from tests.recipes.discovery.interception import fail_watches, problems, watches, watching
from tests.support.clock import NEVER
from tests.support.interceptor import Request, Requests, intercept
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

DENIED = ClientError(Code.PERMISSION_DENIED, "permission denied")


@dataclass
class Settings:
    price: int = 0


@pytest.fixture
def endpoint(node: EmbeddedNode) -> str:
    return node.endpoint


@pytest.fixture
def svc(endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Service:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", 60)
    monkeypatch.setattr(rejected_watch, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr("recipes.service.supervisor.RECOVERY_SECONDS", 0.1)
    monkeypatch.setattr(retry, "backoff_seconds", lambda *_, **__: 0.02)
    return Service("shop", endpoints=endpoint, namespace=namespace, ttl=600, drain=1)


@contextmanager
def rejecting(client: Client, code: Code) -> Iterator[list[str]]:
    """End a client's watches with a status, and reject its requests with it. Yield the names of those requests."""
    rejected = []
    open_stream = Channel.stream

    async def reject(request: Request) -> bytes:
        # Let revocations through, or the test would have to wait for the lease to expire.
        if request.name == "LeaseRevoke":
            return await request.send()
        rejected.append(request.name)
        raise client_error(code, "rejected")

    async def stream(channel: Channel, *args: object, **options: object) -> object:
        if channel is client._core.channel:
            # Yield to the event loop, as a real connection attempt would.
            await asyncio.sleep(0.005)
            raise client_error(code, "rejected")
        return await open_stream(channel, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        intercept(patch, client, reject)
        patch.setattr(Channel, "stream", stream)
        fail_watches(client, client_error(code, "rejected"))
        yield rejected


@pytest.mark.slow
@pytest.mark.parametrize("code", [code for code in Code if code is not Code.OK], ids=lambda code: code.name)
async def test_every_declaration_recovers(svc: Service, kv: Client, code: Code) -> None:
    handled = set()
    settings = svc.config("config/shop", Settings, default=Settings())
    declared_view = svc.discover("payments")
    registration = svc.register(port=80, check=None, drain=0)

    @svc.subscribe("orders")
    async def charge(order: str) -> None:
        handled.add(f"order {order}")

    @svc.subscribe("news", broadcast=True)
    async def read(headline: str) -> None:
        handled.add(f"news {headline}")

    @svc.task
    async def ship(parcel: str) -> None:
        handled.add(f"parcel {parcel}")

    async def send_and_receive(text: str) -> None:
        await svc.publish("orders", text)
        await svc.publish("news", text)
        await ship.enqueue(text)
        await eventually(lambda: handled >= {f"order {text}", f"news {text}", f"parcel {text}"})

    async with svc, Registry(kv).discover("shop") as shops:
        await send_and_receive("before")
        await eventually(lambda: shops.available)
        with rejecting(svc.client, code) as rejected:
            late_view = svc.discover("payments", tags="blue")
            registration.update(weight=2)
            await kv.put("config/shop", {"price": 12})
            await kv.put("services/payments/a", {"address": "10.0.0.1:80", "tags": ["blue"]})
            await eventually(lambda: rejected.count("Range") >= 20 and "Txn" in rejected)
            assert "watch_denied" in problems(svc.client)
        await eventually(lambda: settings.current.price == 12)
        await eventually(lambda: declared_view.available and late_view.available)
        await eventually(lambda: [one.weight for one in shops.available] == [2])
        await set_status(kv, "shop", shops.pick().id, Status.DRAINING)
        await eventually(lambda: svc._runtime.announcer.registration.instance.status is Status.DRAINING)
        await send_and_receive("after")
        await eventually(lambda: not svc.health().problems)


async def test_rejected_registration_is_a_problem_until_it_is_stored(svc: Service, kv: Client) -> None:
    registration = svc.register(port=80, check=None, drain=0)
    async with svc, Registry(kv).discover("shop") as shops:
        await eventually(lambda: shops.available)
        with rejecting(svc.client, Code.PERMISSION_DENIED):
            registration.update(weight=2)
            await eventually(lambda: "registration_rejected" in problems(svc.client))
        await eventually(lambda: shops.pick().weight == 2 and not svc.health().problems)


async def test_rejected_subscription_is_a_problem_until_it_runs_again(svc: Service) -> None:
    @svc.subscribe("news", broadcast=True)
    async def read(headline: str) -> None: ...

    async with svc:
        await watching(svc.client)
        with rejecting(svc.client, Code.PERMISSION_DENIED):
            await eventually(lambda: problems(svc.client) == ["handler_rejected"])
        await eventually(lambda: not svc.health().problems)


async def test_start_still_raises_if_a_declared_view_is_rejected(svc: Service) -> None:
    svc.discover("payments")
    with rejecting(svc.client, Code.INVALID_ARGUMENT), pytest.raises(ClientError, match="rejected"):
        await svc.start()
    assert svc.health().problems == ()


async def test_routed_calls_find_a_late_view_after_its_recovery(svc: Service) -> None:
    async with svc:
        with rejecting(svc.client, Code.PERMISSION_DENIED):
            resolver = Resolver(svc.client, [svc.discover("payments")])
            assert (await resolver.resolve("payments")).error is not None
        await eventually(lambda: resolver.find("payments").error is None)


async def test_registration_does_not_rewrite_its_record_because_its_watch_was_rejected(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rejected_watch, "RETRY_SECONDS", 0)
    async with Registry(kv).register("shop", "10.0.0.1:80", ttl=600) as registration:
        for _ in range(3):
            fail_watches(kv, DENIED)
            assert problems(kv) == ["watch_denied"]
            await watching(kv)
        assert (registration.registrations, problems(kv)) == (1, [])


async def test_leader_notices_the_deletion_of_its_key_after_its_watch_was_rejected(
    svc: Service, kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leased_key, "FOLLOW_AFTER_SECONDS", 0)
    terms = []

    @svc.leader("planner")
    async def plan(leadership: Leadership) -> None:
        terms.append(leadership)
        await asyncio.Event().wait()

    async with svc:
        await eventually(lambda: terms)
        await watching(svc.client)
        fail_watches(svc.client, DENIED)
        await kv.delete("leaders/shop/planner/", prefix=True)
        await eventually(lambda: len(terms) == 2)
        assert terms[0].revoked.is_set()


@pytest.mark.parametrize("was_rejected", [False, True])
async def test_unreleased_lock_does_not_reconnect_the_closed_client_of_a_service(
    svc: Service, monkeypatch: pytest.MonkeyPatch, *, was_rejected: bool
) -> None:
    timers = []

    def start_later(_: float, start: Callable[[], None]) -> asyncio.TimerHandle:
        timers.append(start)
        return asyncio.get_running_loop().call_later(NEVER, start)

    monkeypatch.setattr(leased_key, "start_later", start_later)
    monkeypatch.setattr(leased_key, "start_on_shared_timer", start_later)
    async with svc:
        lock = Lock(svc.client, "report")
        await lock.acquire()
        timers.pop()()
        await watching(svc.client)
        if was_rejected:
            fail_watches(svc.client, DENIED)
    await svc.client.close()
    for start in timers:
        start()
    try:
        assert watches(svc.client) == []
    finally:
        await lock.release()
        await svc.client.close()


async def test_backoff_of_the_watch_for_cancellations_grows_until_it_has_started(
    svc: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish = asyncio.Event()
    delays: list[float] = []

    @svc.task
    async def render() -> None:
        await finish.wait()

    def started_watches() -> list[Subscription]:
        return [one for one in watches(svc.client) if CANCELLED.encode() in one.spec.key and one.created_revision]

    monkeypatch.setattr(rejected_watch, "RETRY_SECONDS", 1)
    monkeypatch.setattr(rejected_watch, "random", SimpleNamespace(random=lambda: 0.5))
    async with svc:
        await render.enqueue()
        await eventually(started_watches)
        mirror = started_watches()[0].sink
        monkeypatch.setattr(mirror, "relist", delays.append)
        for _ in range(2):
            for _ in range(4):
                mirror.on_failed(ClientError(Code.INVALID_ARGUMENT, "authentication failed"))
            mirror.on_started(mirror.revision)
        finish.set()
    assert delays == [1, 2, 4, 4] * 2


async def test_running_job_can_be_cancelled_after_its_watch_was_rejected(svc: Service) -> None:
    started, ended = asyncio.Event(), asyncio.Event()

    @svc.task
    async def render() -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    async with svc:
        job_id = await render.enqueue()
        await eventually(started.is_set)
        await eventually(lambda: any(CANCELLED.encode() in one.spec.key for one in watches(svc.client)))
        fail_watches(svc.client, DENIED)
        await render.cancel(job_id)
        await eventually(ended.is_set)


async def test_late_view_that_a_blocking_caller_does_not_get_is_not_retried(
    svc: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rejected_watch, "RETRY_SECONDS", NEVER)
    async with svc:
        Requests(svc.client, monkeypatch).fail("Range", DENIED)
        with pytest.raises(ClientError, match="permission denied"):
            await asyncio.to_thread(svc.discover, "payments")
        assert svc.health().problems == ()
        assert (await asyncio.to_thread(svc.discover, "payments")).revision


async def test_late_view_that_is_still_rejected_does_not_fail_the_next_start(
    svc: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rejected_watch, "RETRY_SECONDS", NEVER)
    async with svc:
        requests = Requests(svc.client, monkeypatch)
        for _ in range(2):
            requests.fail("Range", DENIED)
        svc.discover("payments")
        await eventually(lambda: problems(svc.client) == ["watch_denied"])
    async with svc:
        assert svc.health().problems == ()
