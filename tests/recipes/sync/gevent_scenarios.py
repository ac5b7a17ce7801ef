"""One scenario under gevent. Arguments: endpoint, namespace, scenario, and what not to patch (or ``all``)."""

import sys
from functools import cache
from importlib import metadata

from gevent import monkey

# To find its plugins, patch_all() would read the metadata of every development package 25 times.
metadata.entry_points = cache(metadata.entry_points)

if sys.argv[4:] != ["all"]:
    monkey.patch_all(**dict.fromkeys(sys.argv[4:], False))

import os
import random
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import gevent
from gevent._hub_local import get_hub_if_exists
from gevent.event import Event

from recipes._core.blocking.threads import run_on_thread
from recipes._runtime.event_loops import gevent_loops
from recipes._runtime.event_loops.background import post
from recipes.sync import Client, Lock, Queue, Service
from recipes.sync._user_functions import SerialExecutor

connect = partial(Client, sys.argv[1], namespace=sys.argv[2], timeout=30)


def until(condition: Callable[[], object]) -> None:
    while not condition():
        gevent.sleep(0.001)


def signal_in_hub(handler: Callable[[], object]) -> None:
    """Run a signal handler where it runs when all greenlets are waiting."""
    signal.signal(signal.SIGUSR1, lambda *_: handler())
    gevent.get_hub().loop.run_callback(signal.raise_signal, signal.SIGUSR1)


def everyday_use() -> None:
    kv = connect()
    lock = Lock(kv, "counter")
    counter = [0]

    def increment() -> None:
        for _ in range(3):
            with lock:
                seen = counter[0]
                gevent.sleep(0.001)
                counter[0] = seen + 1

    gevent.joinall([gevent.spawn(increment) for _ in range(3)], raise_error=True)
    assert counter == [9]
    queue = Queue(kv, "mail")
    queue.put("hello")
    queue.run(lambda job: queue.stop())
    heard: list[int] = []
    hubs: list[object] = []

    def listen(number: int) -> None:
        hubs.append(get_hub_if_exists())
        heard.append(number)

    listener = SerialExecutor(listen)
    for number in range(3):
        post(listener.submit, (number,))
        until(partial(heard.count, number))
    if not monkey.is_module_patched("threading"):
        assert hubs == [None] * 3, "an OS thread that idles in a hub can crash the interpreter's exit"
    if not (child := os.fork()):
        try:
            queue.put("again")
            queue.run(lambda job: queue.stop())
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0) == (child, 0)


def native_threads() -> None:
    def work() -> None:
        with connect() as kv, Lock(kv, "a"):
            queue = Queue(kv, "mail")
            queue.put("hello")
            queue.run(lambda job: queue.stop())

    pool = gevent.get_hub().threadpool
    pool.apply(work)
    work()
    pool.apply(work)


def stop_in_hub() -> None:
    queue = Queue(connect(), "mail")
    queue.put("hello")
    stopped = Event()

    def handle(_: object) -> None:
        signal_in_hub(lambda: (queue.stop(), stopped.set()))
        stopped.wait()

    queue.run(handle)
    assert queue.pop() is None

    svc = Service("shop", endpoints=sys.argv[1], namespace=sys.argv[2])
    stopped.clear()
    finished = Event()

    @svc.task()
    def task() -> None:
        signal_in_hub(lambda: (svc.stop(), stopped.set()))
        stopped.wait()
        finished.set()

    svc.start()
    task.enqueue()
    finished.wait()
    until(lambda: svc._runtime.loop is None)


def deadlock_in_hub() -> None:
    gevent_loops.HUB_SECONDS_MAX = 0
    kv = connect()
    errors: list[RuntimeError] = []

    def acquire() -> None:
        try:
            waiter.acquire()
        except RuntimeError as error:
            errors.append(error)

    waiter = Lock(kv, "a")
    with Lock(kv, "a"):
        signal_in_hub(acquire)
        until(lambda: errors)
    assert "gevent.signal_handler()" in str(errors[0])


class TimeLimitError(Exception):
    pass


def alarms() -> None:
    kv = connect()
    armed: list[type[BaseException]] = []

    def time_is_up(*_: object) -> None:
        raise armed.pop()

    def read_while_armed() -> None:
        # The loop needs its own function: on Python 3.13, an exception from a signal handler at a loop's backward jump
        # bypasses an enclosing with block in the same frame.
        while armed:
            kv.get("k")

    signal.signal(signal.SIGALRM, time_is_up)
    sys.unraisablehook = lambda _: armed.append(TimeLimitError) or signal.setitimer(signal.ITIMER_REAL, 0.001)
    with Lock(kv, "report", ttl=60) as held:
        for kind in [TimeLimitError, TimeoutError, KeyboardInterrupt] * 70:
            with suppress(kind, TimeLimitError):
                armed.append(kind)
                signal.setitimer(signal.ITIMER_REAL, random.uniform(0.00001, 0.002))
                read_while_armed()
                # Wait until the timer's exception arrives.
                until(lambda: False)
            assert kv.get("k") is None
        held.check()


POOL_MODULES = (
    "recipes._runtime.event_loops.exit_wait",
    "recipes._runtime.event_loops.thread_pool",
    "recipes._core.blocking.threads",
    "recipes._core.blocking.owner",
    "recipes.sync._user_functions",
)


def interrupted_pools() -> None:
    """Interrupt the greenlets of handlers and listeners at each call and return of the library's functions."""
    connect().get("k")
    main = gevent.getcurrent()
    countdown = 0

    def profile(frame, event, _):  # type: ignore[no-untyped-def]
        nonlocal countdown
        is_library = frame.f_globals["__name__"] in POOL_MODULES
        # call_next() is skipped, because it treats any exception as a failure of the listener.
        is_listener = frame.f_code.co_name == "call_next"
        if is_library and not is_listener and event in ("call", "c_return") and gevent.getcurrent() is not main:
            countdown -= 1
            if countdown == 0:
                raise TimeLimitError

    def start(done: set[str]) -> None:
        run_on_thread(lambda: done.add("ran") or True, partial(done.add, "ended"))
        SerialExecutor(done.add).submit(("heard",))

    interrupts = 0
    for step in range(1, 46):
        done: set[str] = set()
        countdown = step
        sys.setprofile(profile)
        try:
            post(start, done)
            until(partial(done.issuperset, {"ran", "ended", "heard"}))
        except TimeLimitError:
            interrupts += 1
        sys.setprofile(None)
        until(partial(done.issuperset, {"ran", "ended", "heard"}))
    assert interrupts > 5


def exit_in_handler() -> None:
    queue = Queue(connect(), "mail")
    queue.put("hello")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    queue.run(lambda job: signal.raise_signal(signal.SIGTERM))
    raise AssertionError("run() returned")


globals()[sys.argv[3]]()
