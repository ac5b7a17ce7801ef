"""A pytest plugin that keeps a test from affecting later ones through the state of the process.

After each test, it checks the library's process-wide registries (:mod:`tests.support.registries`). After each file, it
closes what the file has opened, and fails if a task or thread of the library remains.

A service's client and an outbox's background work have no end but that of the process. Left open, they would keep
dialling the file's stopped server, and log and back off during the tests of later files. The plugin closes those two.
Anything else that still runs is a fault of the test or of the library.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from collections.abc import Iterator
from weakref import WeakSet

import pytest

from recipes._runtime.event_loops import background, forking, thread_pool
from recipes.client.core import Core
from recipes.integrations._outbox.background import BackgroundWork
from tests.support import registries
from tests.support.waiting import SECONDS_MAX, until

Closable = Core | BackgroundWork

PERMANENT_THREADS = frozenset({"recipes-leases", "recipes-background", "recipes-exit"})
"""A process has one of each until it exits."""


def _library_loops() -> list[asyncio.AbstractEventLoop]:
    return [loop for loop, _ in filter(None, (background._leases.started, background._background.started))]


def _is_idle_in_pool(thread: threading.Thread) -> bool:
    frame = sys._current_frames().get(thread.ident)
    return frame is not None and frame.f_code is thread_pool._Worker._wait.__code__


def running() -> WeakSet[asyncio.Task[object] | threading.Thread]:
    """Return the tasks on the library's two loops, and its other threads that are at work."""
    found = WeakSet(task for loop in _library_loops() for task in asyncio.all_tasks(loop))
    for thread in threading.enumerate():
        is_temporary = thread.name.startswith("recipes-") and thread.name not in PERMANENT_THREADS
        if is_temporary and not _is_idle_in_pool(thread):
            found.add(thread)
    return found


def _opened() -> WeakSet[Closable]:
    things = (reference() for reference in list(forking._registered))
    return WeakSet(thing for thing in things if isinstance(thing, Closable))


def _close(thing: Closable) -> None:
    """Close what runs on the library's loops. A test's own loop has ended, and its tasks with it."""
    loops = set(thing._running) if isinstance(thing, BackgroundWork) else {thing.open_on}
    if isinstance(thing, Core) and thing.open_on is not None and thing.open_on.is_closed():
        thing.abandon()
    for loop in loops.intersection(_library_loops()):
        asyncio.run_coroutine_threadsafe(thing.close(), loop).result(SECONDS_MAX)


@pytest.fixture(scope="module", autouse=True)
def _no_leaks() -> Iterator[None]:
    """Ends after the file's other fixtures."""
    opened_before, running_before = _opened(), running()
    yield
    for kind in (BackgroundWork, Core):
        for thing in _opened() - opened_before:
            if isinstance(thing, kind):
                _close(thing)
    until(
        lambda: not running() - running_before,
        lambda: "this file leaves running:\n" + "\n".join(map(repr, running() - running_before)),
    )


def _describe(entries: list[str]) -> str:
    return "this test leaves in process-wide registries:\n" + "\n".join(entries)


@pytest.fixture(autouse=True)
def _no_registry_entries() -> Iterator[None]:
    """Ends after the test's other fixtures. Entries of earlier tests and of the file's fixtures do not count."""
    before = registries.entries()
    yield

    def left() -> list[str]:
        return [description for key, description in registries.entries().items() if key not in before]

    if found := left():
        # A right (a held lock, leadership or claim) whose key_in_use() raises must fail the test, even if a garbage
        # collection would remove it.
        assert not any(description.startswith(registries.BROKEN_RIGHTS) for description in found), _describe(found)
        # Weak registries drop garbage only when it is collected, and another thread may be about to remove its entry.
        gc.collect()
        until(lambda: not left(), lambda: _describe(left()))
