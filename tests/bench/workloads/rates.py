"""The rows that count work a second, and how it is counted.

Client processes append a byte to one file for each piece of work; the rate is how fast that file grows.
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
from tests.bench.workloads import on_redis, programs

Program = Callable[[str, programs.Done], object]

START_SECONDS_MAX = 60.0
LOOK_SECONDS = 0.05
BACKLOG_SHARE = 0.9
"""A run ends early when so much of its backlog is done: workers without items would lower the rate."""

_PROCESSES = multiprocessing.get_context("forkserver")
_PROCESSES.set_forkserver_preload(
    [__name__, "recipes.sync.jobs.queue.queue", "redis.asyncio", "dramatiq.brokers.redis"]
)


@dataclass(frozen=True, slots=True)
class Rate:
    """One row.

    Attributes:
        name: in the table.
        program: what each process runs on kvserver and etcd.
        on_redis: the same on Redis; None if that has nothing like it.
        processes: how many run it.
        backlog: items in the queue before they begin; 0 if it is no queue.
        item_seconds: how long a handler takes.
    """

    name: str
    program: Program
    on_redis: Program | None = None
    processes: int = 1
    backlog: int = 0
    item_seconds: float = 0.0


def _tasks(step: programs.Step, tasks: int) -> Program:
    return partial(programs.in_tasks, step=step, tasks=tasks)


def _workers(name: str, processes: int, backlog: int, threads: int = 1, seconds: float = 0.0) -> Rate:
    ours, theirs = (partial(each.blocking_worker, threads=threads, seconds=seconds) for each in (programs, on_redis))
    return Rate(name, ours, theirs, processes, backlog, seconds)


PUT = Rate("put, 1 task", _tasks(programs.put, 1))
PUTS = Rate("put, 100 tasks", _tasks(programs.put, 100))
LOCK = Rate("`with Lock(kv, name)`", programs.blocking_lock, on_redis.blocking_lock)
ASYNC_LOCK = Rate("`async with Lock(kv, name)`", _tasks(programs.lock, 1), partial(on_redis.locks, tasks=1))
LOCKS = Rate("100 tasks with a lock each", _tasks(programs.lock, 100), partial(on_redis.locks, tasks=100))
PERMITS_10 = Rate("semaphore of 10, 100 tasks, held 10 ms", _tasks(partial(programs.permit, limit=10), 100))
PERMITS_100 = Rate("semaphore of 100, 1,000 tasks, held 10 ms", _tasks(partial(programs.permit, limit=100), 1000))
QUEUE_1 = _workers("queue, 1 process, empty handler", 1, 15_000)
QUEUE_10 = _workers("queue, 10 processes, empty handler", 10, 15_000)
QUEUE_100 = Rate(
    "queue, 10 processes x 10 workers, empty handler", partial(programs.blocking_workers, workers=10), None, 10, 15_000
)
QUEUE_THREADS = _workers("queue, 10 processes x 10 threads, 100 ms an item", 10, 6_000, 10, 0.1)
QUEUE_TASKS = Rate(
    "queue, 10 processes x 100 tasks, 1 s an item", partial(programs.worker, tasks=100, seconds=1), None, 10, 10_000, 1
)

RATES = (
    *(PUT, PUTS, LOCK, ASYNC_LOCK, LOCKS, PERMITS_10, PERMITS_100),
    *(QUEUE_1, QUEUE_10, QUEUE_100, QUEUE_THREADS, QUEUE_TASKS),
)


def _run(program: Program, endpoint: str, tally: str) -> None:
    try:
        result = program(endpoint, partial(os.write, os.open(tally, os.O_WRONLY | os.O_APPEND), b"."))
        if asyncio.iscoroutine(result):
            asyncio.run(result)
    except Exception:
        traceback.print_exc()
        os._exit(1)  # its other threads would keep it alive, and the row would count


def measure(rate: Rate, program: Program, endpoint: str, seconds: float) -> float:
    """Return the work a second of a row's processes, on a server that has the backlog.

    Raises:
        LoadError: a process ended, none did anything, or the backlog was too small.
    """
    if rate.item_seconds:  # handlers that began together end together: only whole waves give the rate
        seconds = math.ceil(seconds / rate.item_seconds) * rate.item_seconds
    with ExitStack() as stack:
        tally = stack.enter_context(tempfile.NamedTemporaryFile(dir="/dev/shm"))
        ends = []
        for _ in range(rate.processes):
            process = _PROCESSES.Process(target=_run, args=(program, endpoint, tally.name), daemon=True)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            ends.append(process.sentinel)

        def watch(seconds: float, enough: float) -> tuple[int, float]:
            """Return what is done and the time, after so long or as soon as it is enough."""
            end = time.monotonic() + seconds
            while (done := os.path.getsize(tally.name)) < enough and (left := end - time.monotonic()) > 0:
                if wait(ends, min(left, LOOK_SECONDS)):
                    raise LoadError("a client process ended")
            return done, time.monotonic()

        if not watch(START_SECONDS_MAX, 1)[0]:
            raise LoadError(f"nothing was done in {START_SECONDS_MAX:.0f} s")
        most = BACKLOG_SHARE * rate.backlog or math.inf
        before, began = watch(WARM_UP_SECONDS + rate.item_seconds, most)
        if before >= most:
            raise LoadError(f"the backlog of {rate.backlog:,} was done before the run began")
        after, ended = watch(seconds, most)
    return (after - before) / (ended - began)
