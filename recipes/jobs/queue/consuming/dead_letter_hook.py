"""Calls ``on_dead_letter`` at least once for each dead letter of a queue, a pool or a consumer group.

The txn that writes a dead letter also enqueues its key in an ordinary queue, ``on_dead_letter.<name>``, which the
workers consume beside their own. So a call survives crashes, is retried with backoff, and runs in isolation if it kills
its process. A call that keeps failing is a dead letter of that queue, where operators see it and can retry it.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial, update_wrapper
from typing import Generic, TypeVar, cast

from recipes._core.function_monitor import FunctionMonitor
from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.host import Host
from recipes._core.telemetry import HasHeaders, continuing
from recipes._runtime.arguments import in_seconds
from recipes._runtime.callables import check_function, perform_handler
from recipes._runtime.lifecycle import first_of
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.client.txn import Get, Put
from recipes.client.types import KeyValue
from recipes.jobs.queue.consuming.consumer import Consumer
from recipes.jobs.queue.consuming.worker_loop import WorkerLoop
from recipes.jobs.queue.job import Job, QueueItem
from recipes.jobs.queue.keys import DEAD, HOOK_QUEUE, SET_ASIDE, TRIES, id_in
from recipes.jobs.queue.scan import QueueScanner
from recipes.jobs.queue.store import ID_BYTES, QueueStore, Tries

L = TypeVar("L")

HOOK_TRIES = 10
HOOK_RETRY_SECONDS = 1.0
"""Attempts of a dead-letter hook, and its first backoff. Together they outlast an outage of three hours."""


class DeadLetterHook(Generic[L]):
    """A function for dead letters, and the queue of its pending calls.

    Args:
        client: The client.
        name: The name of the queue, pool or consumer group.
        function: The hook.
        read: Returns the dead letter with a key, or None if it has been revived, discarded or has expired.
        keep: Seconds to keep calls that have failed permanently, or None for forever.
        timeout: Seconds per call, or None for no limit.
    """

    def __init__(
        self,
        client: Client,
        name: str,
        function: Callable[[L], object],
        read: Callable[[str], Awaitable[L | None]],
        *,
        keep: float | timedelta | None,
        timeout: float | timedelta | None,
    ) -> None:
        self._function = check_function("on_dead_letter", function)
        # Copy the name of the application's function, so that log messages show it instead of `_handle`.
        handle = update_wrapper(partial(self._handle), function, updated=())
        self._handler = Handler.checked(handle, timeout)
        self._monitor = FunctionMonitor(client, "on_dead_letter function", function, repr(name), recipe="jobs")
        self._read = read
        self._store = QueueStore(
            client, HOOK_QUEUE + name, max_tries=HOOK_TRIES, retry_delay=HOOK_RETRY_SECONDS, keep=in_seconds(keep)
        )
        self._scanner = QueueScanner(self._store)

    def call(self, key: str, revision: int) -> Put:
        """Return the write that schedules a call for the dead letter ``key``. Calls are ordered by ``revision``."""
        return Put(self._store.ready_key(0, revision, secrets.token_hex(ID_BYTES)), key)

    async def run_beside(
        self, work: Callable[[], Awaitable[None]], host: Host, concurrency: int, ttl: int | timedelta, drain: float
    ) -> None:
        """Run ``work`` and the pending calls, until either fails or the caller is cancelled."""
        client = self._store.client
        calls = Consumer(self, client, ttl=ttl, owner=None, sessions=host.session(client, ttl, *self._store.in_use))

        async def call_hooks() -> None:
            await WorkerLoop([calls], self._handler, host.dispatcher, concurrency).run(drain)

        try:
            await first_of(work(), call_hooks())
        finally:
            self._monitor.close()
            await calls.close()

    async def _handle(self, job: Job) -> None:
        if (letter := await self._read(to_text(job.value))) is not None:
            sent = cast(HasHeaders, getattr(letter, "message", letter))
            with continuing("on_dead_letter", sent), self._monitor.call():
                await perform_handler(self._function, letter)


async def read_dead_item(client: Client, key: str) -> QueueItem | None:
    """Return the dead letter of a queue that has this key, or None.

    Raises:
        RuntimeError: the item is so large that it is dead-lettered in several txns, and the last one is missing.
    """
    base = key.rpartition(f"/{DEAD}")[0]
    found = await client.txn(then=[Get(key), Get(f"{base}/{TRIES}{id_in(key)}")])
    letter, tries = found.range(0).first, Tries.decode(found.range(1).first)
    if letter is None and tries.dead_at:
        raise RuntimeError(f"{key} has not been written yet")
    if letter is not None:
        return dead_item(letter, tries)
    # If a new job has taken the dead letter's id, the letter was renamed. Look for the newest renamed one.
    renamed = await client.range(key + SET_ASIDE, prefix=True, sort_by="create", descending=True, limit=1)
    return None if renamed.first is None else await read_dead_item(client, renamed.first.key)


def dead_item(letter: KeyValue, tries: Tries) -> QueueItem:
    """Return the item that a dead letter's key and attempt record describe."""
    priority, item_id = letter.key.split("/")[-2:]
    return QueueItem._of(item_id, letter.value, int(priority), tries)
