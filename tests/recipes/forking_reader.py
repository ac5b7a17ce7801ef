"""A program that opens a view of each kind, and forks a child that only reads them.

Its arguments are an endpoint, a namespace and a key of ``FORKS``. It prints the kinds of the views that have followed
a change in the child. The child sends no request, because any request would resume its views.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import billiard

from recipes._runtime.event_loops import forking
from recipes.config.reading.watched_key import WatchedKey
from recipes.sync import Cache, Client, Group, HotConfig, Registry
from tests.support.waiting import until

SECONDS = 30
SLOW_HOOK_SECONDS = 0.2


@dataclass
class Settings:
    size: int = 0
    debug: bool = False


class SlowHook:
    """Keeps the forking thread in the library's fork hooks after they have started the background loop."""

    def after_fork(self) -> None:
        forking.after_fork_hooks(lambda: forking.after_fork_hooks(lambda: time.sleep(SLOW_HOOK_SECONDS)))


def with_function(fork: Callable[[], int], work: Callable[[], None]) -> None:
    if fork() == 0:
        work()
        os._exit(0)


def on_thread(work: Callable[[], None]) -> None:
    thread = threading.Thread(target=with_function, args=(os.fork, work))
    thread.start()
    thread.join()


def without_hooks(work: Callable[[], None]) -> None:
    with_function(ctypes.PyDLL(None).fork, work)


def again_while_resuming(work: Callable[[], None]) -> None:
    """Fork twice, the second time while the first child is halfway through resuming its settings."""
    parent = os.getpid()
    is_resuming = threading.Event()
    catch_up = WatchedKey.catch_up

    def stall_in_first_child(key: WatchedKey) -> object:
        if os.getppid() == parent:
            is_resuming.set()
            threading.Event().wait()
        return catch_up(key)

    def fork_again() -> None:
        is_resuming.wait(SECONDS)
        with_function(os.fork, work)

    WatchedKey.catch_up = stall_in_first_child
    with_function(os.fork, fork_again)


FORKS: dict[str, Callable[[Callable[[], None]], None]] = {
    "os": lambda work: with_function(os.fork, work),
    "thread": on_thread,
    "twice": lambda work: with_function(os.fork, lambda: with_function(os.fork, work)),
    "again_while_resuming": again_while_resuming,
    "multiprocessing": lambda work: multiprocessing.get_context("fork").Process(target=work).start(),
    "celery": lambda work: billiard.get_context("fork").Process(target=work).start(),
    "uwsgi": without_hooks,
}


def main(endpoint: str, namespace: str, fork: str) -> None:
    if fork == "uwsgi":
        master = os.getpid()
        sys.modules["uwsgi"] = type(sys)("uwsgi")
        sys.modules["uwsgi"].worker_id = lambda: int(os.getpid() != master)
    hook = SlowHook()
    forking.register_after_fork(hook)

    # Each view has its own client, so that one view cannot resume another.
    def connect() -> Client:
        return Client(endpoint, namespace=namespace, timeout=SECONDS)

    settings = HotConfig(connect(), "own", model=Settings, default=Settings(), base="common").open()
    resized = threading.Event()
    settings.on_change("size")(lambda old, new: resized.set())
    cache = Cache(connect(), "app").open()
    web = Registry(connect()).discover("web").open()
    workers = Group(connect(), "workers").view().open()
    has_followed = {
        "settings": lambda: settings.current.size == 2,
        "base": lambda: settings.current.debug,
        "callback": resized.is_set,
        "cache": lambda: "app/x" in cache,
        "discovery": lambda: web.available,
        "group": lambda: workers.members,
    }
    report, child_report = os.pipe()

    def followed() -> list[str]:
        return [kind for kind, check in has_followed.items() if check()]

    def read() -> None:
        # A timeout is ignored here, because the report below names the views that were updated.
        with suppress(AssertionError):
            until(lambda: len(followed()) == len(has_followed), seconds=SECONDS)
        os.write(child_report, " ".join(followed()).encode() + b"\n")

    FORKS[fork](read)
    os.close(child_report)
    with connect() as kv, Registry(kv).register("web", "10.0.0.1:80"), Group(kv, "workers").join("ada"):
        kv.put("own", {"size": 2})
        kv.put("common", {"debug": True})
        kv.put("app/x", "1")
        print(os.read(report, 1024).decode(), end="")


if __name__ == "__main__":
    main(*sys.argv[1:])
