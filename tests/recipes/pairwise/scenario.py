"""Runs a row against a server: send work, end its first attempt, and wait until nothing is left to do."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from recipes import Client, Queue, Topic
from recipes.jobs.cron.keys import OPEN_RUNS, RUN_CLAIMS
from recipes.jobs.cron.manual_runs import request_run
from recipes.jobs.queue import keys as queue_keys
from recipes.pubsub.arguments import to_payload
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import TopicKeys
from tests.recipes.leases import revoke_all
from tests.recipes.pairwise import application, oracle
from tests.recipes.pairwise.application import LOCK, NAME, SERVICE, Application, number_of, payload_of
from tests.recipes.pairwise.table import DEBOUNCED, GROUPS, OPTIONS, TASKS, TIMEOUT_SECONDS, Row
from tests.support.waiting import SECONDS_MAX, eventually

ROOT = Path(__file__).parents[3]


async def run_row(row: Row, endpoint: str, namespace: str, directory: Path) -> None:
    """Run a row, and raise an ``AssertionError`` unless its outcome is the documented one."""
    app = Application(row, endpoint, namespace, directory)
    async with Client(endpoint, namespace=namespace, timeout=SECONDS_MAX) as kv:
        with pytest.MonkeyPatch.context() as patch, _logged_errors() as errors, ExitStack() as processes:
            patch.setattr("recipes.jobs.cron.cron.retry_seconds", lambda *_: application.RETRY_SECONDS)
            patch.setattr("recipes.jobs.queue.due_time.DEFERRAL_SECONDS_MIN", application.RETRY_SECONDS)
            patch.setattr("recipes.pubsub.consumer_group.committer.STORE_SECONDS", application.RETRY_SECONDS)
            scenario = Scenario(app, kv, errors, Timeouts(patch))
            try:
                if row["ending"] == "crash":
                    worker = processes.enter_context(_Worker(row, endpoint, namespace, directory))
                    await scenario.run(worker)
                else:
                    await scenario.run(None)
            finally:
                app.resume.set()
                await app.stop()
            oracle.check(row, await scenario.outcome())
            await scenario.check_nothing_is_left()


@contextmanager
def _logged_errors() -> Iterator[list[logging.LogRecord]]:
    errors: list[logging.LogRecord] = []
    handler = logging.Handler(logging.ERROR)
    handler.emit = errors.append
    logging.getLogger().addHandler(handler)
    try:
        yield errors
    finally:
        logging.getLogger().removeHandler(handler)


class Timeouts:
    """Records the timers of the attempts' timeouts, on any event loop."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._timers: list[tuple[asyncio.AbstractEventLoop, Callable[..., object], tuple[object, ...], Any]] = []
        call_later = asyncio.BaseEventLoop.call_later

        def recording(loop: Any, delay: float, callback: Any, *args: object, context: Any = None) -> object:
            if delay == TIMEOUT_SECONDS:
                self._timers.append((loop, callback, args, context))
            return call_later(loop, delay, callback, *args, context=context)

        patch.setattr(asyncio.BaseEventLoop, "call_later", recording)

    async def fire_first(self) -> None:
        """Let the first attempt time out now, and wait until its loop has noticed."""
        await eventually(lambda: self._timers)
        loop, callback, args, context = self._timers[0]
        loop.call_soon_threadsafe(callback, *args, context=context)
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop))


class _Worker:
    """The process that runs the first attempt of a row that crashes."""

    def __init__(self, row: Row, endpoint: str, namespace: str, directory: Path) -> None:
        self._command = [sys.executable, "-m", application.__name__, json.dumps(row), endpoint, namespace, directory]
        self._endpoint = endpoint
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> _Worker:
        return self

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, cwd=ROOT)

    def crash(self) -> None:
        """Kill the process, and end its leases instead of waiting until they expire."""
        self.__exit__()
        revoke_all(self._endpoint)

    def __exit__(self, *_: object) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()


class Scenario:
    """The steps of one row."""

    def __init__(self, app: Application, kv: Client, errors: list[logging.LogRecord], timeouts: Timeouts) -> None:
        self._app = app
        self._row = app.row
        self._kv = kv
        self._errors = errors
        self._timeouts = timeouts
        self._group = OPTIONS["group"].get(app.row["group"], SERVICE)

    async def run(self, worker: _Worker | None) -> None:
        """Run the row until all its items are settled. A worker runs the first attempt, if one is given."""
        row = self._row
        await self._begin_first_attempt(worker)
        if row.has("locked"):
            assert any(LOCK in key for key in await self._leased_keys()), "the handler runs without its lock"

        # A drain or a crash would interrupt later items at random, so they are sent afterwards.
        is_interrupted = row["ending"] in ("drain", "crash")
        sends_early = {"debounced_running": True, "debounced_waiting": False}.get(
            row["declaration"], not is_interrupted
        )
        if sends_early:
            await self._send(row.later_items)
            if not row.is_serial and row["moment"] != "claimed":
                await self._until(self._have_later_items_ended)
        await self._end_first_attempt(worker)
        if not sends_early:
            if not is_interrupted:
                await self._until(self._is_queue_at_rest)
            await self._send(row.later_items)
        if is_interrupted:
            await self._app.start()

        # Let a timed-out thread return as late as possible: when all other work is done, or when the service reports
        # that it is waiting for that thread.
        if row.leaves_thread and not self._app.resume.is_set():
            await self._until(self._is_settled, self._waits_for_thread)
            self._app.resume.set()
        await self._until(self._is_settled)
        await self._until(self._have_calls_ended)

    async def _begin_first_attempt(self, worker: _Worker | None) -> None:
        row = self._row
        misses_earlier_work = row["declaration"] == "broadcast" or row["replay"] == "False"
        if row["declaration"] != "cron":
            await self._send([0] if misses_earlier_work else row.first_items)
        if worker is None:
            await self._app.start()
        else:
            worker.start()
            await self._until(lambda: self._app.journal.read("started"))
        if row["declaration"] == "cron":
            await request_run(self._kv, NAME, SECONDS_MAX, 0)
        elif misses_earlier_work:
            await self._send(row.first_items)
        await self._until(lambda: self._app.journal.read("paused"))

    async def _end_first_attempt(self, worker: _Worker | None) -> None:
        row = self._row
        if worker is not None:
            await asyncio.to_thread(worker.crash)
        elif row["ending"] == "timeout":
            await self._timeouts.fire_first()
            holds_up_others = row.has("locked") or row["moment"] == "claimed"
            if row.leaves_thread and holds_up_others:
                self._app.resume.set()
        elif row["ending"] == "drain":
            await self._app.stop()
            self._app.resume.set()  # An abandoned thread keeps its job or shard until it returns.
            await self._until(self._have_calls_ended)
        else:
            self._app.resume.set()

    async def _send(self, items: list[int]) -> None:
        app = self._app
        payloads = [payload_of(self._row, item) for item in items]
        key = "teapot" if self._row.has("key") else None
        # Publish in one transaction, so that a running member gets all messages in one batch.
        if self._row["declaration"] == "batch":
            await Topic(self._kv, NAME).publish_many([to_payload(payload) for payload in payloads], key=key)
            return
        debounce = "teapot" if self._row["declaration"] in DEBOUNCED else None
        for item, payload in zip(items, payloads, strict=True):
            if self._row["declaration"] in TASKS:
                await app.call(app.task.options(debounce=debounce, headers={"item": str(item)}).enqueue, payload)
            else:
                await app.call(app.svc.publish, NAME, payload, key=key)

    # Waiting for the handler and the store.

    async def _until(self, *conditions: Callable[[], object]) -> None:
        """Wait until any of the conditions holds. An unexpected error ends the wait, which could be endless."""

        async def holds() -> bool:
            oracle.check_log(self._row, self._errors)
            for condition in conditions:
                result = condition()
                if await result if inspect.isawaitable(result) else result:
                    return True
            return False

        try:
            await eventually(holds)
        except AssertionError as error:
            error.add_note(f"journal: {self._app.journal.read()}")
            error.add_note(f"store: {[(one.key, one.value) for one in await self._kv.range('', prefix=True)]}")
            raise

    def _waits_for_thread(self) -> bool:
        return self._row.has("key") and bool(self._app.svc.health().problems)

    def _have_calls_ended(self) -> bool:
        killed = 1 if self._row["ending"] == "crash" else 0
        steps = [entry["event"] for entry in self._app.journal.read("begin", "end")]
        return steps.count("begin") - killed == steps.count("end")

    def _have_later_items_ended(self) -> bool:
        ended = {entry["call"] for entry in self._app.journal.read("end")}
        items = {item for call in self._app.journal.read("begin") if call["call"] in ended for item in call["items"]}
        return items.issuperset(self._row.later_items)

    async def _is_queue_at_rest(self) -> bool:
        stats = await Queue(self._kv, NAME).stats()
        return stats.ready == stats.claimed == 0

    async def _is_settled(self) -> bool:
        """Return whether the store has no more work for the handler, nor for ``on_dead_letter``."""
        # This check comes first because it needs no request. For a broadcast, it is the only sign of completion.
        if not self._have_later_items_ended():
            return False
        if self._row["declaration"] in GROUPS and not await self._has_group_committed():
            return False
        segments = [f"/{segment}" for segment in (queue_keys.READY, queue_keys.DELAYED, queue_keys.CLAIMS)]
        for stored in await self._kv.range("", prefix=True, keys_only=True):
            is_job = stored.key.startswith(queue_keys.QUEUES) and any(segment in stored.key for segment in segments)
            if is_job or stored.key.startswith((OPEN_RUNS, RUN_CLAIMS)):
                return False
        return True

    async def _has_group_committed(self) -> bool:
        record = await self._kv.get(TopicKeys(NAME).shard(self._group, 0))
        if record is None:
            return False
        progress = ShardProgress.decode(record.value)
        return not progress.left and progress.offset >= (await Topic(self._kv, NAME).messages())[-1].offset

    # Collecting the outcome after the run.

    async def outcome(self) -> oracle.Outcome:
        """Read what happened."""
        if self._row["declaration"] in TASKS:
            dead = await Queue(self._kv, NAME).dead_letters()
        else:
            dead = await Topic(self._kv, NAME).consume(self._group).dead_letters()
        return oracle.Outcome(
            journal=self._app.journal.read(),
            effects=self._app.database.effects(),
            claims=self._app.database.claims(),
            dead=[number_of(letter) for letter in dead],
            errors=self._errors,
        )

    async def check_nothing_is_left(self) -> None:
        """Check that the stopped service has left no claim, lock or membership, and no record of a finished job."""
        dead_ids = [letter.id for letter in await Queue(self._kv, NAME).dead_letters()]
        records = await self._kv.range(queue_keys.queue_base(NAME) + queue_keys.TRIES, prefix=True)
        assert sorted(queue_keys.id_in(record.key) for record in records) == sorted(dead_ids), "a record is left"

        async def held_keys() -> list[str]:
            return [key for key in await self._leased_keys() if "dead" not in key and queue_keys.TRIES not in key]

        async def is_released() -> bool:
            # This is polled, because an abandoned thread releases its lock only after its call has ended.
            return not await held_keys()

        try:
            await eventually(is_released)
        except AssertionError:
            raise AssertionError(f"the service has left {await held_keys()}") from None

    async def _leased_keys(self) -> list[str]:
        return [stored.key for stored in await self._kv.range("", prefix=True) if stored.lease_id]
