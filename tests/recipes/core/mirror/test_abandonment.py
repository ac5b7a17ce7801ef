"""An open view that nothing updates warns its reader, and no other view does."""

from __future__ import annotations

import asyncio
import logging
import os
import platform
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any, NamedTuple

import pytest

import recipes
from recipes import sync
from recipes._core.mirror import abandonment, prefix_mirror
from tests.support.platforms import needs_fork
from tests.support.processes import refusing_port
from tests.support.waiting import SECONDS_MAX, eventually, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.one_server_suffices,
    pytest.mark.filterwarnings("ignore:This process:DeprecationWarning"),  # Some tests fork with threads deliberately.
]

ENDED = "its client was closed, or its event loop has ended"


@dataclass
class Settings:
    size: int = 1


class Kind(NamedTuple):
    """How to create a view with either API, and how to read it."""

    create: Callable[[ModuleType, Any], Any]
    read: Callable[[Any], object]


SETTINGS = Kind(lambda api, kv: api.HotConfig(kv, "c", model=Settings, default=Settings()), lambda view: view.current)
KINDS = {
    "settings": SETTINGS,
    "discovery": Kind(lambda api, kv: api.Registry(kv).discover("web"), lambda view: view.available),
    "cache": Kind(lambda api, kv: api.Cache(kv, "app"), len),
    "group": Kind(lambda api, kv: api.Group(kv, "workers").view(), lambda view: view.members),
}
each_kind = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)


@pytest.fixture(autouse=True)
def _no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abandonment, "GRACE_SECONDS", 0)


@pytest.fixture
def unreachable(monkeypatch: pytest.MonkeyPatch) -> str:
    """An endpoint that refuses connections."""
    monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", 0.01)
    return f"127.0.0.1:{refusing_port()}"


def causes(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the causes that the warnings about abandoned views have named."""
    parts = [message.partition(" is read, but no longer updates: ") for message in caplog.messages]
    return [advice.partition(";")[0] for _, _, advice in parts if advice]


def in_child(work: Callable[[], object]) -> str:
    """Run a function in a forked child, and return the ``repr`` of its result."""
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            os.write(writing, repr(work()).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as result:
        os.waitpid(child, 0)
        return result.read()


@each_kind
def test_view_of_a_closed_client_warns_once(
    endpoint: str, namespace: str, kind: Kind, caplog: pytest.LogCaptureFixture
) -> None:
    kv = sync.Client(endpoint, namespace=namespace)
    with kind.create(sync, kv) as view:
        before = kind.read(view)
        kv.close()
        assert causes(caplog) == []
        assert kind.read(view) == kind.read(view) == before
        assert causes(caplog) == [ENDED]


def test_view_warns_if_its_client_closes_before_it_has_reached_the_cluster(
    unreachable: str, caplog: pytest.LogCaptureFixture
) -> None:
    kv = sync.Client(unreachable)
    with sync.Registry(kv).discover("web", wait=False) as view:
        kv.close()
        until(lambda: view.available or causes(caplog))
    assert causes(caplog) == [ENDED]


@each_kind
def test_view_warns_after_its_event_loop_has_ended(
    endpoint: str, namespace: str, kind: Kind, caplog: pytest.LogCaptureFixture
) -> None:
    service = recipes.Service("shop", endpoints=endpoint, namespace=namespace)
    view = asyncio.run(kind.create(recipes, service.client).open())
    kind.read(view)
    kind.read(view)
    assert causes(caplog) == [ENDED]


@needs_fork
def test_view_warns_after_its_event_loop_was_closed_without_a_shutdown(
    endpoint: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    # This function runs in a child process, because it leaks tasks and a socket.
    def work() -> object:
        loop = asyncio.new_event_loop()
        view = loop.run_until_complete(SETTINGS.create(recipes, recipes.Client(endpoint, namespace=namespace)).open())
        while_idle = view.stale_seconds
        loop.close()
        return while_idle, view.current.size, view.stale_seconds > 0, causes(caplog)

    assert in_child(work) == repr((0.0, 1, True, [ENDED]))


@each_kind
@needs_fork
@pytest.mark.asyncio
async def test_forked_child_does_not_warn_with_or_without_an_event_loop(
    kv: recipes.Client, kind: Kind, caplog: pytest.LogCaptureFixture
) -> None:
    def read() -> list[str]:
        kind.read(view)
        kind.read(view)
        return causes(caplog)

    async def read_on_loop() -> list[str]:
        return read()

    async with kind.create(recipes, kv) as view:
        assert in_child(read) == "[]"
        assert in_child(lambda: asyncio.run(read_on_loop())) == "[]"
        assert read() == []


@needs_fork
@pytest.mark.parametrize("has_service", [False, True])
@pytest.mark.asyncio
async def test_first_read_in_a_forked_child_without_an_event_loop_sees_the_latest_change(
    kv: recipes.Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch, has_service: bool
) -> None:
    def change_and_read() -> tuple[int, int]:
        with sync.Client(endpoint, namespace=namespace) as operator:
            operator.put("common", {"size": 2})
            first = view.current.size
            operator.put("c", {"size": 3})
            until(lambda: view.current.size == 3)
        return first, view.current.size

    monkeypatch.setattr(abandonment, "CATCH_UP_SECONDS_MAX", SECONDS_MAX)
    client = recipes.Service("shop", endpoints=endpoint, namespace=namespace).client if has_service else kv
    async with recipes.HotConfig(client, "c", model=Settings, default=Settings(), base="common") as view:
        assert in_child(change_and_read) == "(2, 3)"


@needs_fork
def test_blocking_view_does_not_warn_in_an_outage_or_in_a_child_forked_during_one(
    unreachable: str, caplog: pytest.LogCaptureFixture
) -> None:
    with sync.Client(unreachable) as kv, sync.Registry(kv).discover("web", wait=False) as view:
        assert (view.stale_seconds > 0, causes(caplog)) == (True, [])
        assert in_child(lambda: (view.stale_seconds > 0, causes(caplog))) == "(True, [])"


@needs_fork
@pytest.mark.parametrize(("seconds", "waits"), [(0, 1), (1.5, 1), (2, 0), (3, 0)])
def test_only_the_first_read_within_two_seconds_of_a_late_noticed_fork_waits(
    unreachable: str, monkeypatch: pytest.MonkeyPatch, seconds: float, waits: int
) -> None:
    def read_twice() -> list[float]:
        monkeypatch.setattr(prefix_mirror, "now", lambda: 1000 + seconds)
        assert view.available == view.available == ()
        return deadlines

    deadlines = []
    with sync.Client(unreachable) as kv, sync.Registry(kv).discover("web", wait=False) as view:
        monkeypatch.setattr(abandonment, "now", lambda: 1000)
        monkeypatch.setattr(prefix_mirror, "is_fork_noticed_late", lambda: True)
        monkeypatch.setattr(prefix_mirror, "resume_in_background", lambda *args: deadlines.append(args[-1]))
        assert in_child(read_twice) == repr([1002.0] * waits)


def test_read_of_a_view_that_is_being_updated_skips_the_checks_for_a_fork(
    endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with sync.Client(endpoint, namespace=namespace) as kv, SETTINGS.create(sync, kv) as settings:
        checking_threads = []
        monkeypatch.setattr(prefix_mirror, "notice_fork", lambda: checking_threads.append(threading.current_thread()))
        assert settings.current == Settings()
        assert threading.current_thread() not in checking_threads


def test_view_does_not_warn_within_the_grace_period(
    endpoint: str, namespace: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(abandonment, "GRACE_SECONDS", 3600)
    kv = sync.Client(endpoint, namespace=namespace)
    with SETTINGS.create(sync, kv) as settings:
        kv.close()
        assert (settings.current, causes(caplog)) == (Settings(), [])


def test_views_of_a_stopped_service_do_not_warn(
    endpoint: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    service = recipes.Service("shop", endpoints=endpoint, namespace=namespace)
    settings = service.config("c", Settings, default=Settings())
    web = service.discover("web")

    async def run() -> None:
        async with service:
            await eventually(lambda: web.revision)

    asyncio.run(run())
    assert (settings.current, web.available, causes(caplog)) == (Settings(), (), [])


READS_AT_EXIT = """
import atexit, sys

# Exit hooks run in reverse order, so this one runs after the library has stopped its event loops.
atexit.register(lambda: print(len(cache), cache.stale_seconds > 0))

from recipes._core.mirror import abandonment
from recipes.sync import Cache, Client

abandonment.GRACE_SECONDS = 0
cache = Cache(Client(sys.argv[1], namespace=sys.argv[2], timeout=30), "app").open()
"""


def test_view_that_an_exit_hook_reads_does_not_warn(endpoint: str, namespace: str) -> None:
    command = [sys.executable, "-c", READS_AT_EXIT, endpoint, namespace]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX, check=True)
    assert (done.stdout, done.stderr) == ("0 True\n", "")


def test_view_that_is_closed_after_its_client_does_not_warn(
    endpoint: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    kv = sync.Client(endpoint, namespace=namespace)
    with SETTINGS.create(sync, kv) as settings:
        kv.close()
    assert (settings.current, causes(caplog)) == (Settings(), [])


def test_logging_filter_may_read_the_view_that_warns(
    endpoint: str, namespace: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reads_settings(record: logging.LogRecord) -> bool:
        return settings.current.size == 1

    kv = sync.Client(endpoint, namespace=namespace)
    with SETTINGS.create(sync, kv) as settings:
        kv.close()
        monkeypatch.setattr(caplog.handler, "filters", [reads_settings])
        assert (settings.current, causes(caplog)) == (Settings(), [ENDED])


@needs_fork
@pytest.mark.processes
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="calls fork() of the C library")
def test_first_reads_in_a_uwsgi_worker_are_current_for_each_view_and_thread(endpoint: str, namespace: str) -> None:
    command = [sys.executable, "-c", UWSGI, endpoint, namespace]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * SECONDS_MAX, check=False)
    assert done.stdout == "[2, 2, 2, 1]\n0.0\n", done.stderr


UWSGI = """
import ctypes, os, sys, time, types
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

master = os.getpid()
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: int(os.getpid() != master))
from recipes._core.mirror import abandonment
from recipes.sync import Cache, Client, HotConfig

abandonment.CATCH_UP_SECONDS_MAX = 60

@dataclass
class Settings:
    size: int = 1

    def __post_init__(self):
        time.sleep(0.2 * (os.getpid() != master))

kv = Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
first, second = (HotConfig(kv, key, model=Settings, default=Settings()).open() for key in "ab")
cache = Cache(kv, "app").open()
request, send = os.pipe()
if not (worker := ctypes.PyDLL(None).fork()):
    os.read(request, 1)
    # Something other than a view notices the fork, and the views have begun to resume when they are read.
    kv.get("other")
    reads = [lambda: first.current.size, lambda: first.current.size, lambda: second.current.size, lambda: len(cache)]
    print(list(ThreadPoolExecutor(4).map(lambda read: read(), reads)))
    # Later reads take the fast path again.
    print(first._inner._mirror._catch_up_deadline, flush=True)
    os._exit(0)
for key in ("a", "b", "app/x"):
    kv.put(key, {"size": 2})
os.write(send, b".")
os.waitpid(worker, 0)
"""
