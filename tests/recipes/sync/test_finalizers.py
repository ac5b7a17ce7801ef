"""A finalizer releases what its object holds, also if it runs on one of the library's threads."""

from __future__ import annotations

import gc
import logging
import threading
from contextlib import ExitStack

import pytest

from recipes import sync
from recipes._runtime.event_loops.background import background_loop, lease_loop
from recipes._runtime.loggers import get_logger
from recipes.discovery.routing.resolver import Resolver
from tests.recipes.sync.blocks import TTL, leased
from tests.recipes.sync.loop_thread import call_on
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.slow

each_loop = pytest.mark.parametrize("loop", [background_loop, lease_loop])


class Owner:
    """An object in a reference cycle, as one with a bound method for a callback is."""

    def __init__(self, release):
        self._release = release
        self._itself = self

    def __del__(self):
        self._release()


@pytest.fixture(autouse=True)
def explicit_collections():
    gc.disable()
    yield
    gc.enable()


def finalize_on(loop, release):
    Owner(release)
    call_on(loop, lambda: gc.collect(0))


@pytest.fixture
def kv(endpoint, namespace):
    with sync.Client(endpoint, namespace=namespace, timeout=30) as client:
        yield client


@pytest.fixture
def hold(endpoint, namespace, kv):
    """Acquires something that has a leased key, and returns the method that gives it up."""

    def acquired(lock):
        lock.acquire()
        return lock.release

    def entered(manager):
        stack = ExitStack()
        stack.enter_context(manager)
        return stack.close

    def session():
        opened = cleanup.enter_context(sync.Session(kv, ttl=TTL))
        kv.put("x", "", lease=opened.lease_id)
        return opened.close

    def lease():
        granted = kv.grant_lease(TTL)
        kv.put("x", "", lease=granted)
        return lambda: kv.revoke_lease(granted)

    def client():
        other = sync.Client(endpoint, namespace=namespace, timeout=30)
        release = acquired(sync.Lock(other, "x", ttl=TTL))
        return lambda: (release(), other.close())

    def job():
        queue = sync.Queue(kv, "x")
        queue.put("item")
        return cleanup.enter_context(queue.consumer(ttl=TTL)).claim(timeout=30)

    def create_service():
        return sync.Service("shop", endpoints=endpoint, namespace=namespace, ttl=TTL)

    def service():
        svc = create_service()
        svc.register(address="127.0.0.1:1", check=None, drain=0)
        cleanup.enter_context(svc)
        # The service registers in the background.
        until(lambda: leased(kv))
        return svc.stop

    makers = {
        "lock": lambda: acquired(sync.Lock(kv, "x", ttl=TTL)),
        "read lock": lambda: acquired(sync.RWLock(kv, "x", ttl=TTL).read_lock()),
        "multi-lock": lambda: acquired(sync.MultiLock(kv, ["x", "y"], ttl=TTL)),
        "permit": lambda: acquired(sync.Semaphore(kv, "x", 2, ttl=TTL)),
        "leadership": lambda: sync.Election(kv, "x", ttl=TTL).campaign().resign,
        "membership": lambda: sync.Group(kv, "x").join("me", ttl=TTL).open().close,
        "registration": lambda: sync.Registry(kv).register("x", "127.0.0.1:1", ttl=TTL, drain=0).open().close,
        "released job": lambda: job().release,
        "acknowledged job": lambda: job().ack,
        "exit stack": lambda: entered(sync.Lock(kv, "x", ttl=TTL)),
        "service's lock": lambda: entered(create_service().lock("x")),
        "session": session,
        "lease": lease,
        "lock, then its client": client,
        "service": service,
    }
    with ExitStack() as cleanup:
        yield lambda name: makers[name]()


HOLDS = [
    *("lock", "read lock", "multi-lock", "permit", "leadership", "membership", "registration", "released job"),
    *("acknowledged job", "exit stack", "service's lock", "session", "lease", "lock, then its client", "service"),
]


@each_loop
@pytest.mark.parametrize("name", HOLDS)
def test_finalizer_on_a_loop_of_the_library_releases_its_hold(kv, hold, name, loop):
    release = hold(name)
    held = set(leased(kv))
    assert held
    finalize_on(loop(), release)
    until(lambda: not held <= set(leased(kv)))


def test_finalizer_that_runs_without_a_collection_releases_its_lock(kv, hold):
    owners = [Owner(hold("lock"))]
    del owners[0]._itself
    call_on(background_loop(), owners.clear)
    until(lambda: not leased(kv))


@each_loop
def test_finalizer_that_interrupts_a_logging_handler_releases_its_lock(kv, hold, monkeypatch, loop):
    logger = get_logger("recipes.test_finalizers")
    handler = logging.Handler()
    handler.emit = lambda _: gc.collect(0)
    monkeypatch.setattr(logger, "handlers", [handler])
    monkeypatch.setattr(logger, "propagate", False)
    Owner(hold("lock"))
    call_on(loop(), lambda: logger.warning("collect"))
    until(lambda: not leased(kv))


def test_finalizer_on_the_lease_loop_does_not_wait_for_the_background_loop(kv, hold):
    release = hold("lock")
    finalized = threading.Event()
    in_time = []
    background_loop().call_soon_threadsafe(lambda: in_time.append(finalized.wait(SECONDS_MAX / 2)))
    finalize_on(lease_loop(), release)
    finalized.set()
    until(lambda: not leased(kv))
    assert in_time == [True]


@each_loop
def test_leaving_a_double_barrier_is_refused_on_a_loop_because_it_is_a_wait(kv, loop):
    barrier = sync.DoubleBarrier(kv, "x", 1, ttl=TTL)
    barrier.enter()
    with pytest.raises(RuntimeError, match="would deadlock"):
        call_on(loop(), barrier.leave)
    assert barrier.leave()


@each_loop
def test_generator_that_is_closed_on_a_loop_leaves_its_double_barrier(kv, loop):
    def steps(barrier):
        barrier.enter()
        try:
            yield
        finally:
            barrier.leave()

    generator = steps(sync.DoubleBarrier(kv, "x", 1, ttl=TTL))
    next(generator)
    held = set(leased(kv))
    call_on(loop(), generator.close)
    until(lambda: not held <= set(leased(kv)))


@each_loop
def test_finalizer_closes_the_views_of_an_http_client(kv, loop):
    resolver = Resolver(kv, ["web"], blocking=True)
    resolver.resolve_blocking("web")
    assert resolver._opened
    finalize_on(loop(), resolver.close_blocking)
    until(lambda: not resolver._opened)
