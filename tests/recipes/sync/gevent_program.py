"""Blocking recipes under gevent. Arguments: the endpoint, the namespace, and when to patch (``first`` or ``last``)."""

import sys

from gevent import monkey

if sys.argv[3] == "first":
    monkey.patch_all()

import asyncio
import os
import signal
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass

import gevent
from gevent.event import Event

from recipes.client.transport.tls import Tls, reloading_context
from recipes.sync import Client, HotConfig, Lock, Service

# Patch after the imports, as happens with `gunicorn --preload`.
if sys.argv[3] == "last":
    monkey.patch_all()

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=30)


@dataclass
class Settings:
    level: int = 0


def greenlets_exclude_each_other() -> None:
    lock, counter = Lock(kv, "counter"), [0]

    def increment() -> None:
        for _ in range(10):
            with lock:
                seen = counter[0]
                # This call yields to the other greenlets.
                kv.put("counter", str(seen))
                counter[0] = seen + 1

    gevent.joinall([gevent.spawn(increment) for _ in range(5)], raise_error=True)
    assert counter == [50]
    # Under gevent the client opens no direct connection, because a TLS context that was created before the patch could
    # not wrap its socket.
    assert kv._inner._channel._direct._address is None


def the_application_sees_no_event_loop() -> None:
    # Django's ORM refuses to run if it finds a running event loop.
    assert asyncio._get_running_loop() is None

    async def call_from_a_task() -> None:
        task = asyncio.current_task()
        assert kv.get("missing") is None
        assert asyncio.current_task() is task

    asyncio.run(call_from_a_task())


def leases_are_renewed_while_no_greenlet_yields() -> None:
    with Lock(kv, "long", ttl=6) as held:
        # Use the async object directly, because a call through its blocking proxy would yield to other greenlets.
        session = held.session._inner
        before = session.remaining
        while (remaining := session.remaining) <= before:
            assert remaining > 0
            before = remaining
            monkey.get_original("time", "sleep")(0.05)


def interrupted_calls_leave_nothing_behind() -> None:
    with Lock(kv, "busy"):
        with gevent.Timeout(0.1, False):
            Lock(kv, "busy").acquire()
            raise AssertionError("acquired twice")
        waiter = gevent.spawn(Lock(kv, "busy").acquire)
        while not Lock(kv, "busy").waiters():
            time.sleep(0.01)
        waiter.kill()
    holding = Event()

    def hold() -> None:
        with Lock(kv, "busy", ttl=600):
            holding.set()
            Event().wait()

    holder = gevent.spawn(hold)
    holding.wait()
    holder.kill()
    with Lock(kv, "busy", timeout=30):
        pass


def settings_reload_in_parent_and_child() -> None:
    with HotConfig(kv, "settings", model=Settings, default=Settings()) as config:
        changed = Event()
        config.on_change()(lambda old, new: changed.set())
        # gevent's subprocess module forks in Python, so this runs the fork hooks.
        subprocess.run(["true"], check=True)
        if not (child := os.fork()):
            try:
                kv.put("settings", '{"level": 1}')
                while config.current.level != 1:
                    time.sleep(0.01)
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0) == (child, 0)
        changed.wait()
        assert config.current.level == 1


def a_service_runs_tasks_on_greenlets_and_delays_sigterm() -> None:
    svc = Service("shop", endpoints=sys.argv[1], namespace=sys.argv[2])
    svc.register(port=8000, address="127.0.0.1", check=None, drain=0.1)
    hubs, both = [], Event()

    @svc.task(concurrency=2)
    def meet() -> None:
        hubs.append(gevent.get_hub())
        if len(hubs) == 2:
            both.set()
        both.wait()

    signal.signal(signal.SIGTERM, lambda *_: sys.exit("SIGTERM was not delayed"))
    with svc:
        meet.enqueue()
        meet.enqueue()
        both.wait()
        assert hubs == [gevent.get_hub()] * 2
        signal.raise_signal(signal.SIGTERM)
        with suppress(SystemExit):
            Event().wait()


reloading_context(Tls())
greenlets_exclude_each_other()
the_application_sees_no_event_loop()
leases_are_renewed_while_no_greenlet_yields()
interrupted_calls_leave_nothing_behind()
settings_reload_in_parent_and_child()
a_service_runs_tasks_on_greenlets_and_delays_sigterm()
gevent.spawn(Lock(kv, "held at exit", ttl=600).acquire).get()
