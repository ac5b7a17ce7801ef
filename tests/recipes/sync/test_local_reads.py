"""Blocking reads of local state never wait for the background loop."""

from __future__ import annotations

import inspect
import logging
import sys
import threading
from contextlib import ExitStack
from pkgutil import resolve_name
from typing import Any

import pytest
from pydantic import BaseModel

from recipes import Ejection, Flag, Put, sync
from recipes.client.txn import Delete
from recipes.sync.bridge import call
from recipes.sync.proxy_table import PROXIED
from tests.recipes.sync.loop_thread import blocked_loop
from tests.support.waiting import until

SECONDS = 30


class Settings(BaseModel):
    label: str = "v0"
    checkout: Flag = Flag(True)


def properties(kind: type) -> set[property]:
    return {member for _, member in inspect.getmembers(kind) if isinstance(member, property)}


def computed_properties() -> set[property]:
    """Return the properties of all proxies that run code, and do not just forward an attribute."""
    found = set()
    for path in PROXIED:
        proxy = resolve_name(path.replace("recipes.", "recipes.sync.", 1))
        for name, member in inspect.getmembers(proxy):
            if isinstance(member, property) and isinstance(getattr(resolve_name(path), name, None), property):
                found.add(member)
    return found


def open_recipes(kv: sync.Client, stack: ExitStack) -> list[object]:
    enter = stack.enter_context
    queue = sync.Queue(kv, "mail")
    queue.put("hello")
    topic = sync.Topic(kv, "orders")
    topic.publish("paid")
    pool = sync.Work(kv, "pool")
    pool.submit("resize")
    lock = sync.Lock(kv, "lock")
    delivery = next(enter(topic.consume("billing", replay=True)))
    return [
        kv,
        lock,
        enter(lock),
        enter(kv.watch("key")),
        enter(sync.Session(kv)),
        enter(sync.Election(kv, "leader").lead("me")),
        enter(sync.HotConfig(kv, "config/shop", model=Settings, default=Settings())),
        enter(sync.Registry(kv).register("web", "a:1")),
        enter(sync.Registry(kv).discover("web")),
        enter(sync.Cache(kv, "services")),
        enter(sync.Group(kv, "group").join()),
        enter(sync.Group(kv, "group").view()),
        enter(pool.view()),
        enter(next(enter(pool.worker()))),
        enter(sync.Once(kv, "migration")),
        enter(sync.Partitioner(kv, "shards", partitions=2)),
        enter(sync.RateLimiter(kv, "api", rate=10)),
        enter(next(enter(queue.consumer()))),
        enter(topic.subscribe()),
        delivery,
        enter(delivery),
    ]


def test_every_property_is_read_while_the_loop_is_blocked(client: sync.Client) -> None:
    unread = computed_properties()
    with ExitStack() as stack:
        opened = open_recipes(client, stack)
        with blocked_loop():
            for recipe in opened:
                for member in properties(type(recipe)):
                    member.__get__(recipe)
                    unread.discard(member)
    assert not [member.fget for member in unread], "add their recipes to open_recipes"


def test_service_reads_work_while_the_loop_is_blocked(endpoint: str, namespace: str) -> None:
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    settings = svc.config("config/shop", Settings, default=Settings())
    view = svc.discover("web", ejection=Ejection(failures=1))
    for name in "ab":
        svc.client.put(f"services/web/{name}", {"address": f"{name}:1"})
    with svc:
        view.wait_for(timeout=SECONDS)
        with blocked_loop():
            assert svc.health().ok
            assert settings.current.checkout.enabled_for("ada")
            view.report(view.pick(), failed=False)
            with pytest.raises(ConnectionResetError), view.borrow() as failed:
                raise ConnectionResetError
            assert failed not in [view.pick() for _ in range(4)]


def test_containers_are_read_while_the_loop_is_blocked(client: sync.Client) -> None:
    client.put("app/a", "1")
    with sync.Cache(client, "app") as cache, sync.MultiLock(client, ["a"]) as locks, blocked_loop():
        assert list(cache) == cache.keys() == ["app/a"]
        assert cache.values() == [cache["app/a"]] == [cache.get("app/a")]
        assert len(cache) == len(cache.items()) == len(locks) == 1
        assert "app/a" in cache
        assert list(locks) == [locks["a"]]


def test_reader_never_sees_part_of_a_txn_or_a_revision_before_its_changes(client: sync.Client) -> None:
    client.put("services/web/a", {"address": "a:1"})
    seen = set()
    with sync.Cache(client, "services") as cache, sync.Registry(client).discover("web") as view:
        before = cache.revision

        def read(*_: Any) -> None:
            seen.add((cache.revision > before, "".join(key[-1] for key in cache)))
            seen.add((view.revision > before, "".join(instance.id for instance in view.instances)))

        # Read at every function call and return, since another thread could run at each of these points.
        call(sys.setprofile, read)
        try:
            client.txn(then=[Delete("services/web/a"), Put("services/web/b", {"address": "b:1"})])
            until(lambda: min(cache.revision, view.revision) > before)
        finally:
            call(sys.setprofile, None)
    assert seen == {(False, "a"), (False, "b"), (True, "b")}


def test_log_handler_reads_a_view_while_the_loop_waits_to_log(
    client: sync.Client, caplog: pytest.LogCaptureFixture
) -> None:
    client.put("services/web/a", {"address": "a:1"})
    logging_began, read, in_time = threading.Event(), threading.Event(), []

    def wait_for_reader(record: logging.LogRecord) -> bool:
        logging_began.set()
        in_time.append(read.wait(SECONDS))
        return True

    with sync.Registry(client).discover("web") as view, caplog.filtering(wait_for_reader):
        writer = threading.Thread(target=client.put, args=("services/web/b", "an invalid record"))
        writer.start()
        assert logging_began.wait(SECONDS)
        assert view.pick().id == "a"
        read.set()
        writer.join()
    assert in_time == [True]
