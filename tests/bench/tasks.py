"""The cost of a ``Service`` task over a bare queue item: ``python -m tests.bench.tasks``.

Both sides enqueue the same JSON and handle it, one item at a time. The figure is this process's CPU time, so the
server, which does the same work for both, does not dilute the difference. Rounds alternate; the median ratio counts.
"""

from __future__ import annotations

import asyncio
import statistics
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

from recipes import Job, Queue, Service, sync
from tests.support.processes import NodeProcess

ROUNDS = 41
ITEMS = 100

Round = Callable[[], object]


def compare(bare: Round, task: Round) -> tuple[float, float, float]:
    """Return the median microseconds of an item and of a task, and their median ratio."""
    costs: dict[Round, list[float]] = {bare: [], task: []}
    for number in range(ROUNDS + 1):
        for side in (bare, task) if number % 2 else (task, bare):
            began = time.process_time()
            side()
            if number:  # the first round warms up
                costs[side].append((time.process_time() - began) / ITEMS * 1e6)
    ratios = [after / before for before, after in zip(costs[bare], costs[task], strict=True)]
    return statistics.median(costs[bare]), statistics.median(costs[task]), statistics.median(ratios)


def measure_async(endpoint: str) -> tuple[float, float, float]:
    svc, handled = Service("bench", endpoints=endpoint), asyncio.Semaphore(0)
    queue = Queue(svc.client, "bare")

    @svc.task
    async def send(order_id: int, address: str) -> None:
        handled.release()

    async def handle(job: Job) -> None:
        job.json()
        handled.release()

    async def one_round(enqueue: Callable[[int], Coroutine[Any, Any, str]]) -> None:
        for number in range(ITEMS):
            await enqueue(number)
        for _ in range(ITEMS):
            await handled.acquire()

    with asyncio.Runner() as runner:
        runner.run(svc.start())
        worker = runner.get_loop().create_task(queue.run(handle))
        try:
            return compare(
                lambda: runner.run(one_round(lambda n: queue.put({"order_id": n, "address": "ada@example.com"}))),
                lambda: runner.run(one_round(lambda n: send.enqueue(n, "ada@example.com"))),
            )
        finally:
            queue.stop()
            runner.get_loop().run_until_complete(worker)
            runner.run(svc.stop())


def measure_blocking(endpoint: str) -> tuple[float, float, float]:
    svc, handled = sync.Service("bench", endpoints=endpoint, namespace="blocking/"), threading.Semaphore(0)
    queue = sync.Queue(svc.client, "bare")

    @svc.task
    def send(order_id: int, address: str) -> None:
        handled.release()

    def handle(job: sync.Job) -> None:
        job.json()
        handled.release()

    def one_round(enqueue: Callable[[int], str]) -> None:
        for number in range(ITEMS):
            enqueue(number)
        for _ in range(ITEMS):
            handled.acquire()

    with svc:
        worker = threading.Thread(target=queue.run, args=(handle,))
        worker.start()
        try:
            return compare(
                lambda: one_round(lambda n: queue.put({"order_id": n, "address": "ada@example.com"})),
                lambda: one_round(lambda n: send.enqueue(n, "ada@example.com")),
            )
        finally:
            queue.stop()
            worker.join()


def main() -> None:
    with NodeProcess() as node:
        results = {"async": measure_async(node.endpoint), "blocking": measure_blocking(node.endpoint)}
    for name, (item, task, ratio) in results.items():
        print(f"{name}: queue item {item:.0f} µs, task {task:.0f} µs, ratio {ratio:.3f}")


if __name__ == "__main__":
    main()
