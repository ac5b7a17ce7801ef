"""Every function that the library calls repeatedly is a problem while it keeps failing or hangs."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable
from typing import NamedTuple

import pytest
from pydantic import BaseModel

import recipes
from recipes import Client, ConfigStore, Queue, Topic, sync
from recipes._core import function_monitor
from recipes._core.function_monitor import FunctionMonitor
from tests.recipes.discovery.both_apis import both_apis, entered
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

_numbers = itertools.count()


class Settings(BaseModel):
    price: int = 0


class Application:
    """One function, which fails, hangs or works."""

    def __init__(self, is_blocking: bool) -> None:
        self.is_blocking = is_blocking
        self.behaviour = "works"
        self.may_return = threading.Event()

    def act(self) -> None:
        if self.behaviour == "fails":
            raise LookupError("a secret")
        if self.behaviour == "hangs":
            assert self.may_return.wait(SECONDS_MAX)

    def function(self) -> Callable:
        def culprit(item) -> None:
            self.act()

        async def async_culprit(item) -> None:
            await asyncio.to_thread(self.act)

        return culprit if self.is_blocking else async_culprit


def raise_always(item) -> None:
    raise KeyError


def declare_leader(svc, app):
    @svc.leader("planner")
    def culprit(leadership: sync.Leadership) -> None:
        app.act()
        leadership.resign()


def declare_hook(svc, app, *, acts_first: bool):
    svc.task(name="jobs", max_tries=1)(lambda: None)

    @svc.around
    def culprit(call):
        if acts_first:
            app.act()
        yield
        if not acts_first:
            app.act()


def declare_dead_letter_function(svc, app):
    svc.task(name="jobs", max_tries=1, on_dead_letter=app.function())(lambda: raise_always(None))


def declare_on_gap(svc, app):
    svc.subscribe("events", broadcast=True, on_gap=app.function())(raise_always)


def declare_on_invalid(svc, app):
    svc.config("settings", Settings, default=Settings()).on_invalid(app.function())


async def publish(kv: Client) -> None:
    await Topic(kv, "events").publish("1")


async def enqueue(kv: Client) -> None:
    await Queue(kv, "jobs").put({})


async def register(kv: Client) -> None:
    await kv.put("services/web/a", {"address": f"host-{next(_numbers)}:1"})


async def store_invalid(kv: Client) -> None:
    await kv.put(ConfigStore(kv, "settings").key, {"price": f"invalid {next(_numbers)}"})


async def nothing(kv: Client) -> None:
    pass


class Kind(NamedTuple):
    role: str
    declare: Callable
    trigger: Callable
    can_hang: bool = True


KINDS = {
    "leader": Kind("leader function", declare_leader, nothing, can_hang=False),
    "broadcast": Kind(
        "broadcast handler", lambda svc, app: svc.subscribe("events", broadcast=True)(app.function()), publish
    ),
    "on_gap": Kind("on_gap function", declare_on_gap, publish),
    "listener": Kind("listener", lambda svc, app: svc.discover("web").on_change(app.function()), register),
    "on_invalid": Kind("on_invalid callback", declare_on_invalid, store_invalid),
    "hook before": Kind("hook", lambda svc, app: declare_hook(svc, app, acts_first=True), enqueue),
    "hook after": Kind("hook", lambda svc, app: declare_hook(svc, app, acts_first=False), enqueue),
    "on_dead_letter": Kind("on_dead_letter function", declare_dead_letter_function, enqueue),
}

CASES = [
    pytest.param(kind, behaviour, id=f"{name} {behaviour}")
    for name, kind in KINDS.items()
    for behaviour in ("fails", "hangs")
    if behaviour == "fails" or kind.can_hang
]


@both_apis
@pytest.mark.parametrize(("kind", "behaviour"), CASES)
async def test_function_is_a_problem_under_its_name_until_it_works(api, kind, behaviour, node, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    if behaviour == "hangs":
        monkeypatch.setattr(function_monitor, "HUNG_SECONDS", 0.05)
    svc = api.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=60)
    app = Application(api is sync)
    app.behaviour = behaviour
    kind.declare(svc, app)
    expected = "function_failing" if behaviour == "fails" else "function_hung"

    def problems() -> list:
        return [one for one in svc.health().problems if "culprit" in one.subject]

    async def triggered_until(condition: Callable[[], object]) -> None:
        async def check() -> object:
            await kind.trigger(kv)
            # The sleep only limits the rate of the triggers.
            await asyncio.sleep(0.03)
            return condition()

        await eventually(check)

    async with node.client(namespace=namespace) as kv, entered(svc):
        try:
            await triggered_until(problems)
            (problem,) = problems()
            assert (problem.kind, problem.subject.startswith(kind.role)) == (expected, True)
            assert "secret" not in str(problem)
        finally:
            app.behaviour = "works"
            app.may_return.set()
        await triggered_until(lambda: not problems())
    assert svc.health().problems == ()
    if api is recipes:
        await svc.client.close()


async def test_only_consecutive_failures_are_a_problem_and_it_expires(monkeypatch):
    svc = recipes.Service("shop")
    monitor = FunctionMonitor(svc.client, "listener", raise_always, "a view")
    for _ in range(3):
        monitor.failed(KeyError())
        assert svc.health().problems == ()
        monitor.succeeded()
    monitor.failed(KeyError())
    monitor.failed(KeyError())
    assert [one.subject for one in svc.health().problems] == ["listener raise_always of a view"]
    monitor.failed(KeyError(), seconds=0)
    assert svc.health().problems == ()


@both_apis
async def test_hook_is_not_blamed_for_the_failures_of_its_handler(api, node, namespace):
    svc = api.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=60)
    svc.task(name="jobs", max_tries=3, retry_delay=0)(lambda: raise_always(None))

    @svc.around
    def translate(call):
        try:
            yield
        except KeyError:
            raise ValueError from None

    async with node.client(namespace=namespace) as kv, entered(svc):
        await enqueue(kv)
        await eventually(Queue(kv, "jobs").dead_letters)
        assert svc.health().problems == ()
    if api is recipes:
        await svc.client.close()
