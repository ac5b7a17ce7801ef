"""Lets a test decide when one client's watch events take effect."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from kvserver.proto import kv_pb2
from recipes import Client, ClientError
from recipes._runtime.event_loops import forking
from recipes.client.core import Core
from recipes.client.lease_clock import now
from recipes.client.transport.watch import Subscription, WatchSink
from tests.support.waiting import eventually


def watches(client: Client) -> list[Subscription]:
    """Return the client's open watches."""
    return list(client._core.watches._subscriptions)


async def watching(client: Client) -> None:
    """Wait until the client has a watch, and the server has confirmed all of them."""
    await eventually(lambda: watches(client) and all(one.created for one in watches(client)))


def has_seen(client: Client, revision: int) -> bool:
    """Return whether the client's watches have no event up to this revision left to deliver."""
    return all(one.next_revision > revision for one in watches(client))


def fail_watches(client: Client, error: ClientError) -> None:
    """End the client's watches, as the server does when it rejects them."""
    client._core.watches._fail_all(error)


@contextmanager
def paused_watches(client: Client) -> Iterator[None]:
    """Cancel the client's watches on the server, and resume them afterwards from where they were."""
    paused = watches(client)
    for one in paused:
        one.pause()
    yield
    for one in paused:
        one.resume()


class _Collector(WatchSink):
    def __init__(self, sink: WatchSink) -> None:
        self.sink = sink
        self.deliveries: list[Callable[[], None]] = []

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        self.deliveries.append(partial(self.sink.on_events, events))


@contextmanager
def withheld_events(client: Client) -> Iterator[list[Callable[[], None]]]:
    """Keep the events of the client's only watch from their recipient. Yield a function for each that delivers it."""
    (subscription,) = watches(client)
    collector = _Collector(subscription.sink)
    subscription.sink = collector
    yield collector.deliveries
    subscription.sink = collector.sink


def simulate_fork(client: Client, monkeypatch: pytest.MonkeyPatch, *kinds: type) -> list[Any]:
    """End the client's watches, and run the fork hooks of its recipes of these types.

    As in a child of an asyncio program, views resume when one of them is first read.

    Returns:
        The parent's objects that the hooks protect from the garbage collector.
    """
    kept: list[Any] = []
    pending: list[Callable[[], None]] = []

    def wake(_: Core) -> None:
        while pending:
            pending.pop(0)()

    monkeypatch.setattr(Core, "resume_in_child", lambda _, resume: pending.append(resume))
    monkeypatch.setattr(Core, "wake", wake)
    monkeypatch.setattr(forking, "_kept", kept)
    for one in watches(client):
        one.close()
    client._problems.after_fork()
    for reference in list(forking._registered):
        recipe: Any = reference()
        if isinstance(recipe, kinds) and vars(recipe).get("_client") is client:
            recipe.after_fork()
    return [thing for things in kept for thing in things]


async def round_trips(client: Client) -> None:
    """Give background tasks the time to send a request that is already due."""
    for _ in range(3):
        await client.get("unrelated")


def problems(client: Client) -> list[str]:
    """Return the kinds of the client's current problems."""
    return [report.problem.kind for report in client._problems.current(now())]


def warning_levels(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the level of each of the library's log records from WARNING up."""
    ours = [record for record in caplog.records if record.name.startswith("recipes")]
    return [record.levelname for record in ours if record.levelno >= logging.WARNING]


def tasks_in(module: str) -> list[asyncio.Task[Any]]:
    """Return the running tasks whose coroutine is defined in a module or package."""
    frames = {task: getattr(task.get_coro(), "cr_frame", None) for task in asyncio.all_tasks()}
    return [task for task, frame in frames.items() if frame and frame.f_globals["__name__"].startswith(module)]
