"""``python -m tests.bench.calls``: the library's work for one change of a setting, one new instance and one lock.

It counts calls as cProfile does, including built-in functions and resumed coroutines, but on all threads of the side
that is measured. A count runs until those threads are idle again, so it includes the event loop, the transport, and the
work after the callback. That side sets its timers, but they never fire, so the counts do not depend on the machine's
speed. The limits apply to the dependencies in ``.ci/constraints.txt``. Exits with 1 if a limit is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import operator
import queue
import sys
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, closing
from functools import partial
from types import CodeType, FrameType
from typing import Any, NamedTuple, TypeVar
from unittest.mock import patch

from pydantic import BaseModel, field_validator

import recipes
from recipes import sync
from recipes._runtime.event_loops.thread_pool import ThreadPool
from recipes.client import lease_reuse
from recipes.client.transport.channel import Channel
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

T = TypeVar("T")

CHANGES = 15
TIMEOUT_SECONDS = 60
POLL_SECONDS = 0.001
POSTPONED_SECONDS = 3600
ADDRESS = "127.0.0.1:8000"


class Settings(BaseModel):
    level: int = -1


class ValidatedSettings(Settings):
    @field_validator("level")
    @classmethod
    def accept(cls, level: int) -> int:
        return level


class Work(NamedTuple):
    """The work for one change."""

    calls: int
    turns: int
    hops: int
    requests: int


def call_much_later(loop: asyncio.BaseEventLoop, when: float, *args: Any, **options: Any) -> asyncio.TimerHandle:
    """Replace ``call_at``. On a slow machine, pings, renewals and reader records would add work to every change."""
    delay = 0 if sys.getprofile() is None else POSTPONED_SECONDS
    return asyncio.BaseEventLoop.call_at(loop, when + delay, *args, **options)


class Profiler:
    """Counts the calls of every thread that starts after it was created, which excludes the main thread."""

    def __init__(self) -> None:
        self._calls: list[CodeType | None] = []
        self._requests: set[FrameType] = set()
        self._is_idle: dict[int, bool] = {}
        threading.setprofile(self._record)

    def _record(self, frame: FrameType, event: str, argument: object) -> None:
        code = frame.f_code
        if event in ("call", "c_call") and code is not call_much_later.__code__:
            self._calls.append(code if event == "call" else None)
        if code is Channel.unary.__code__:
            self._requests.add(frame)
        elif code.co_name == "select":
            waits = event == "c_call" and getattr(argument, "__name__", "") in ("poll", "control", "select")
            self._is_idle[threading.get_ident()] = waits and frame.f_locals["timeout"] != 0

    def wait_until_idle(self) -> None:
        """Wait until every event loop waits for I/O, and no thread has made a call since the last poll."""
        seen = -1
        while seen != len(self._calls) or not all(self._is_idle.values()):
            seen = len(self._calls)
            time.sleep(POLL_SECONDS)

    def take(self) -> Work:
        """Return the work since the last call."""
        calls, self._calls = Counter(self._calls), []
        requests, self._requests = self._requests, set()
        turns = calls[asyncio.BaseEventLoop._run_once.__code__]  # type: ignore[attr-defined]
        return Work(calls.total(), turns, calls[ThreadPool.run.__code__], len(requests))


class Sides:
    """The measured side has a loop on a thread of its own. The other side runs on the main thread."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.profiler = Profiler()
        self.stack = ExitStack()
        self._heard: queue.SimpleQueue[object] = queue.SimpleQueue()
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.runner = asyncio.Runner()
        self.other = recipes.Client(endpoint, timeout=TIMEOUT_SECONDS)
        self.client = recipes.Client(endpoint, timeout=TIMEOUT_SECONDS)

    def run(self, step: Callable[[], Awaitable[T]]) -> T:
        """Run a step on the measured loop."""

        async def call() -> T:
            return await step()

        return asyncio.run_coroutine_threadsafe(call(), self.loop).result(TIMEOUT_SECONDS)

    def enter(self, manager: AbstractAsyncContextManager[T]) -> T:
        """Open something on the measured loop until the end of the row."""
        opened = self.run(manager.__aenter__)
        self.stack.callback(self.run, partial(manager.__aexit__, None, None, None))
        return opened

    def hear(self, *change: object) -> None:
        """The reader's callback."""
        self._heard.put(change)

    def heard(self) -> Work:
        """Wait for the reader's callback, and return the reader's work."""
        self._heard.get(timeout=TIMEOUT_SECONDS)
        self.profiler.wait_until_idle()
        return self.profiler.take()

    def changes(self, key: str) -> Iterator[Work]:
        """Yield a reader's work for each change of a document."""
        for number in range(CHANGES):
            self.runner.run(self.other.put(key, f'{{"level": {number}}}'))
            yield self.heard()

    def close(self) -> None:
        self.run(self.client.close)
        self.runner.run(self.other.close())
        self.runner.close()


def bare_watch(sides: Sides, key: str) -> Iterator[Work]:
    async def follow() -> None:
        async with sides.client.watch(key) as watch:
            sides.hear()
            async for event in watch:
                sides.hear(Settings.model_validate_json(event.value))

    sides.stack.callback(asyncio.run_coroutine_threadsafe(follow(), sides.loop).cancel)
    sides.heard()
    return sides.changes(key)


def reader(sides: Sides, key: str) -> Iterator[Work]:
    sides.enter(recipes.HotConfig(sides.client, key, model=Settings, default=Settings())).on_change(sides.hear)
    return sides.changes(key)


def service_reader(sides: Sides, key: str) -> Iterator[Work]:
    service = recipes.Service("shop", endpoints=sides.endpoint)
    service.config(key, Settings, default=Settings()).on_change(sides.hear)
    sides.enter(service)
    return sides.changes(key)


def blocking_reader(model: type[Settings], sides: Sides, key: str) -> Iterator[Work]:
    client = sides.stack.enter_context(sync.Client(sides.endpoint, timeout=TIMEOUT_SECONDS))
    sides.stack.enter_context(sync.HotConfig(client, key, model=model, default=model())).on_change(sides.hear)
    return sides.changes(key)


async def store_schema(client: recipes.Client, key: str) -> None:
    async with recipes.HotConfig(client, key, model=Settings, default=Settings()) as config:
        await eventually(config.store.schema)


def update(sides: Sides, key: str) -> list[Work]:
    async def measure() -> list[Work]:
        store = recipes.ConfigStore(sides.client, key)
        works = []
        for number in range(CHANGES):
            await store.update({"level": number})
            works.append(sides.profiler.take())
        return works

    sides.runner.run(store_schema(sides.other, key))
    return sides.run(measure)


def blocking_update(sides: Sides, key: str) -> Iterator[Work]:
    sides.runner.run(store_schema(sides.other, key))
    store = sync.ConfigStore(sides.stack.enter_context(sync.Client(sides.endpoint, timeout=TIMEOUT_SECONDS)), key)
    for number in range(CHANGES):
        # The blocking update runs on the main thread, so profile that thread too during the call.
        sys.setprofile(threading.getprofile())
        store.update({"level": number})
        sys.setprofile(None)
        sides.profiler.wait_until_idle()
        yield sides.profiler.take()


def register(sides: Sides, name: str) -> list[Work]:
    async def measure() -> Work:
        sides.profiler.take()
        async with recipes.Registry(sides.client).register(name, ADDRESS):
            return sides.profiler.take()

    return [sides.run(measure) for _ in range(CHANGES)]


def instance_reader(sides: Sides, name: str) -> Iterator[Work]:
    sides.enter(recipes.Discovery(sides.client, name)).on_change(sides.hear)
    for _ in range(CHANGES):
        registration = sides.runner.run(recipes.Registry(sides.other).register(name, ADDRESS).open())
        yield sides.heard()
        sides.runner.run(registration.close())
        sides.heard()


def free_lock(sides: Sides, name: str) -> Iterator[Work]:
    """Yield the work of all threads for acquiring and releasing a blocking service's lock."""
    # On a slow machine, a spare lease would otherwise become too old for the next lock.
    sides.stack.enter_context(patch.object(lease_reuse, "AGE_SECONDS_MAX", POSTPONED_SECONDS))
    service = sides.stack.enter_context(sync.Service("shop", endpoints=sides.endpoint, ttl=POSTPONED_SECONDS))
    for _ in range(CHANGES):
        sys.setprofile(threading.getprofile())
        with service.lock(name):
            pass
        sys.setprofile(None)
        sides.profiler.wait_until_idle()
        yield sides.profiler.take()


class Row(NamedTuple):
    """What is measured, and its limits."""

    name: str
    measure: Callable[[Sides, str], Iterable[Work]]
    limits: Work | None = None


ROWS = [
    Row("a bare watch with validation", bare_watch),
    Row("HotConfig", reader, Work(450, 4, 0, 0)),
    Row("Service.config", service_reader, Work(450, 4, 0, 0)),
    Row("sync.HotConfig", partial(blocking_reader, Settings), Work(630, 7, 1, 0)),
    Row("sync.HotConfig with a validator", partial(blocking_reader, ValidatedSettings), Work(730, 9, 2, 0)),
    Row("ConfigStore.update", update, Work(1200, 6, 0, 2)),
    Row("sync.ConfigStore.update", blocking_update, Work(1200, 9, 0, 2)),
    Row("Registry.register", register),
    Row("Discovery", instance_reader),
    Row("a free sync.Service.lock", free_lock, Work(790, 8, 0, 2)),
]


def main() -> int:
    """Print the table; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoint", help="a running server with an empty store; by default, one is started")
    endpoint = parser.parse_args().endpoint
    has_missed = False
    print("| one change | calls | loop turns | thread hops | requests | limits |\n|---|--:|--:|--:|--:|--:|")
    with ExitStack() as stack:
        stack.enter_context(patch.object(asyncio.SelectorEventLoop, "call_at", call_much_later))
        sides = stack.enter_context(closing(Sides(endpoint or stack.enter_context(NodeProcess()).endpoint)))
        for number, row in enumerate(ROWS):
            with sides.stack:
                works = list(row.measure(sides, f"row-{number}"))
            # Take the lower quartile, because the first changes fill caches, and the counts vary with thread
            # scheduling.
            work = Work(*(sorted(counts)[CHANGES // 4] for counts in zip(*works, strict=True)))
            is_missed = any(map(operator.gt, work, row.limits or ()))
            has_missed |= is_missed
            limits = ", ".join(map(str, row.limits or ())) + (" (missed)" if is_missed else "")
            print(f"| {row.name} | {' | '.join(map(str, work))} | {limits} |")
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
