"""The throughput rows, and how they are measured.

Client processes append a byte to one file for each operation; the rate is how fast that file grows.
"""

from __future__ import annotations

import asyncio
import math
import multiprocessing
import os
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import wait

from tests.bench.load import WARM_UP_SECONDS, LoadError
from tests.bench.workloads import programs

Program = Callable[[str, programs.Done], object]

START_SECONDS_MAX = 60.0
POLL_SECONDS = 0.05
BACKLOG_SHARE = 0.9
"""A run ends early when this share of its backlog is done, because idle workers would lower the rate."""

BACKLOG = 23_000
"""Enough for 10,000 items/s during the warm-up and a run of the default length."""

PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload(
    [
        __name__,
        "recipes.sync.jobs.queue.queue",
        "recipes.sync.service",
        "pydantic.type_adapter",
    ]
)


@dataclass(frozen=True, slots=True)
class Rate:
    """One row.

    Attributes:
        name: The row's label.
        program: What each process runs on kvserver and etcd.
        processes: The number of client processes.
        backlog: The number of items in the queue at the start.
        item_seconds: How long a handler takes.
        start_seconds: Extra warm-up, for processes that take long to start all their workers.
    """

    name: str
    program: Program
    processes: int = 1
    backlog: int = 0
    item_seconds: float = 0.0
    start_seconds: float = 0.0


def _tasks(step: programs.Step, tasks: int) -> Program:
    return partial(programs.in_tasks, step=step, tasks=tasks)


def _workers(name: str, processes: int, backlog: int, threads: int = 1, seconds: float = 0.0) -> Rate:
    return Rate(name, partial(programs.blocking_worker, threads=threads, seconds=seconds), processes, backlog, seconds)


PUT = Rate("put, 1 task", _tasks(programs.put, 1))
PUTS = Rate("put, 100 tasks", _tasks(programs.put, 100))
ASYNC_LOCK = Rate("`async with Lock(kv, name)`", _tasks(programs.lock, 1))
LOCKS = Rate("100 tasks with a lock each", _tasks(programs.lock, 100))
PERMITS_10 = Rate("semaphore of 10, 100 tasks, held 10 ms", _tasks(partial(programs.permit, limit=10), 100))
PERMITS_100 = Rate("semaphore of 100, 1,000 tasks, held 10 ms", _tasks(partial(programs.permit, limit=100), 1000))
PUBLISHES = Rate("`Topic.publish`, 100 tasks", partial(programs.publisher, tasks=100))
QUEUE_PUTS = Rate("`Queue.put`, 100 tasks", partial(programs.producer, tasks=100))
QUEUE_PRODUCERS = Rate("`Queue.put`, 10 processes", partial(programs.producer, tasks=1), 10)
QUEUE_32 = Rate(
    "queue, 1 process, empty handler, `concurrency=32`", partial(programs.worker, tasks=32, seconds=0), 1, BACKLOG
)
QUEUE_1 = _workers("queue, 1 process, empty handler", 1, BACKLOG)
QUEUE_10 = _workers("queue, 10 processes, empty handler, defaults", 10, BACKLOG)
QUEUE_PREFETCH = Rate(
    "queue, 10 processes, empty handler, `prefetch=64`", partial(QUEUE_10.program, prefetch=64), 10, BACKLOG
)
QUEUE_SERVICE = Rate(
    "`@svc.task`, 10 processes, empty handler, defaults",
    programs.blocking_service,
    10,
    BACKLOG,
    start_seconds=0.5,
)
QUEUE_100 = Rate(
    "queue, 10 processes x 10 workers, empty handler",
    partial(programs.blocking_workers, workers=10),
    10,
    BACKLOG,
    start_seconds=1.5,
)
QUEUE_THREADS = _workers("queue, 10 processes x 10 threads, 100 ms an item", 10, 4_000, 10, 0.1)
QUEUE_TASKS = Rate(
    "queue, 10 processes x 100 tasks, 1 s an item", partial(programs.worker, tasks=100, seconds=1), 10, 10_000, 1
)

OPERATIONS = (PUT, PUTS, PUBLISHES, ASYNC_LOCK, LOCKS, PERMITS_10, PERMITS_100)
QUEUES = (
    *(QUEUE_PUTS, QUEUE_PRODUCERS),
    *(QUEUE_1, QUEUE_32, QUEUE_10, QUEUE_SERVICE, QUEUE_PREFETCH, QUEUE_100, QUEUE_THREADS, QUEUE_TASKS),
)


def _run(program: Program, endpoint: str, tally: str) -> None:
    try:
        result = program(endpoint, partial(os.write, os.open(tally, os.O_WRONLY | os.O_APPEND), b"."))
        if asyncio.iscoroutine(result):
            asyncio.run(result)
    except Exception:
        traceback.print_exc()
        # Exit immediately. Otherwise, other threads would keep the process alive, and the failed run would count as a
        # result.
        os._exit(1)


def measure(
    rate: Rate, program: Program, endpoint: str, seconds: float, clock: Callable[[], float] = time.monotonic
) -> float:
    """Return the operations of a row's processes per second of ``clock``. The server must already have the backlog.

    Raises:
        LoadError: a process ended, none did anything, or the backlog was too small.
    """
    if rate.item_seconds:
        # Handlers that start together also finish together, so round the duration up to a whole number of handler runs.
        seconds = math.ceil(seconds / rate.item_seconds) * rate.item_seconds
    with ExitStack() as stack:
        tally = stack.enter_context(tempfile.NamedTemporaryFile(dir="/dev/shm"))
        ends = []
        for _ in range(rate.processes):
            process = PROCESSES.Process(target=_run, args=(program, endpoint, tally.name), daemon=True)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            ends.append(process.sentinel)

        def watch(seconds: float, enough: float) -> tuple[int, float]:
            """Return the operation count and the time, after ``seconds`` or once the count is ``enough``."""
            end = time.monotonic() + seconds
            while (done := os.path.getsize(tally.name)) < enough and (left := end - time.monotonic()) > 0:
                if wait(ends, min(left, POLL_SECONDS)):
                    raise LoadError("a client process ended")
            return done, clock()

        if not watch(START_SECONDS_MAX, 1)[0]:
            raise LoadError(f"nothing was done in {START_SECONDS_MAX:.0f} s")
        most = BACKLOG_SHARE * rate.backlog or math.inf
        before, began = watch(WARM_UP_SECONDS + rate.start_seconds + rate.item_seconds, most)
        if before >= most:
            raise LoadError(f"the backlog of {rate.backlog:,} was done before the run began")
        after, ended = watch(seconds, most)
    return (after - before) / (ended - began)
