"""``python -m tests.bench.embedded``: what an ``embedded:PATH`` endpoint costs, compared with a server on loopback TCP.

Each first call is made by a new process that has already imported the library. Exits with 1 if a limit is missed,
or if the machine is too noisy to tell (:mod:`tests.bench.paired`).
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import geometric_mean, median

from kvserver.embedded.file_guard import FileGuard
from kvserver.storage import OsFileSystem, Wal
from recipes import Client, sync
from tests.bench.paired import CONFIDENCE, Verdict, alternate, median_interval
from tests.support.embedded import end_servers, server_pid
from tests.support.processes import NodeProcess

STARTS = 12
CONNECTS = 21
IDLE_SECONDS = 8.0
SERVER_PAIRS = 21
THROUGHPUT_RESOLUTION = 0.05
ROUNDS = 16
ROUND_SECONDS = 0.04
TASKS = 50
BATCHES = 200
WATCHED_FILES = 6
"""Three locks, a log segment and two snapshots."""

Row = tuple[str, str, str, Verdict]
"""What was measured, the result, its limit and the verdict."""

FIRST_CALL = """
import sys, time
from recipes.sync import Client
began = time.perf_counter()
with Client(sys.argv[1], timeout=60) as kv:
    kv.get("key")
    print(time.perf_counter() - began)
"""


def first_call_seconds(endpoint: str) -> float:
    """Return the time from creating a client to its first response, in a new process."""
    return float(
        subprocess.run([sys.executable, "-c", FIRST_CALL, endpoint], stdout=subprocess.PIPE, check=True).stdout
    )


def cold_seconds(data_dir: Path) -> float:
    """Return the time of a first call that creates a directory and starts its server."""
    try:
        return first_call_seconds(f"embedded:{data_dir}")
    finally:
        end_servers(data_dir)


def idle_cost(pid: int) -> tuple[float, float]:
    """Return a process's resident MiB, and the percentage of a core that it uses."""

    def cpu_seconds() -> float:
        return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9

    before = cpu_seconds()
    time.sleep(IDLE_SECONDS)
    percent = 100 * (cpu_seconds() - before) / IDLE_SECONDS
    resident = re.findall(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(resident[0]) / 1024, percent


def blocking_rate(call: Callable[[], object]) -> float:
    """Return the calls per second of one thread."""
    call()
    began = time.perf_counter()
    calls = 0
    while (elapsed := time.perf_counter() - began) < ROUND_SECONDS or not calls:
        call()
        calls += 1
    return calls / elapsed


async def concurrent_put_rate(kv: Client) -> float:
    """Return the puts per second of many tasks."""

    async def put_until(deadline: float) -> int:
        calls = 0
        while time.perf_counter() < deadline or not calls:
            await kv.put("key", "value")
            calls += 1
        return calls

    await kv.get("key")
    began = time.perf_counter()
    calls = await asyncio.gather(*(put_until(began + ROUND_SECONDS) for _ in range(TASKS)))
    return sum(calls) / (time.perf_counter() - began)


@contextmanager
def loads(endpoint: str) -> Iterator[dict[str, Callable[[], float]]]:
    """Connect to a server, and yield a function for each load that returns its rate in one round."""
    with sync.Client(endpoint, timeout=60) as blocking, asyncio.Runner() as runner:
        blocking.put("key", "value")
        kv = Client(endpoint, timeout=60)
        try:
            yield {
                "blocking get": partial(blocking_rate, partial(blocking.get, "key")),
                "blocking put": partial(blocking_rate, partial(blocking.put, "key", "value")),
                f"put, {TASKS} tasks": lambda: runner.run(concurrent_put_rate(kv)),
            }
        finally:
            runner.run(kv.close())


@contextmanager
def servers() -> Iterator[tuple[Path, str]]:
    """Yield the directory for a new embedded server, and the endpoint of a new server on loopback TCP."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name).resolve()
        try:
            with NodeProcess(data_dir=folder / "tcp") as node:
                yield folder / "data", node.endpoint
        finally:
            end_servers(folder / "data")


def throughput_ratios() -> dict[str, float]:
    """Return each load's median ratio over rounds that alternate between two new servers."""
    with servers() as (data_dir, endpoint), loads(f"embedded:{data_dir}") as embedded, loads(endpoint) as tcp:
        return {
            name: median(ours / theirs for ours, theirs in alternate(embedded[name], tcp[name], ROUNDS)) for name in tcp
        }


def throughput_rows() -> list[Row]:
    """Compare the throughput. Rounds on the same two processes are not independent, so they make one sample."""
    samples = [throughput_ratios() for _ in range(SERVER_PAIRS)]
    mean = median_interval([geometric_mean(ratios.values()) for ratios in samples])
    verdict = mean.at_least(1.0, THROUGHPUT_RESOLUTION)
    rows: list[Row] = [("throughput against loopback TCP, geometric mean", f"{mean:.2f}", "at least 1.0", verdict)]
    for name in samples[0]:
        ratio = median_interval([ratios[name] for ratios in samples])
        rows.append((f"throughput: {name}", f"{ratio:.2f}", "", Verdict.MET))
    return rows


def file_check_seconds(folder: Path) -> float:
    """Return the CPU time that the server's check of its files adds to one WAL batch. The rounds alternate."""
    guard = FileGuard(OsFileSystem(), sys.exit, forbidden=str(folder / "moved"))
    with ExitStack() as stack:
        logs = [
            stack.enter_context(closing(Wal.create(fs, str(folder / name), b"")))
            for fs, name in ((guard, "checked"), (OsFileSystem(), "unchecked"))
        ]
        for number in range(WATCHED_FILES - 1):
            stack.callback(guard.lock(str(folder / f"file-{number}")).release)

        def cpu_seconds(wal: Wal) -> float:
            began = time.thread_time()
            for _ in range(BATCHES):
                wal.begin([(1, b"x" * 100)])
                wal.finish()
            return (time.thread_time() - began) / BATCHES

        return median(cpu_seconds(logs[0]) - cpu_seconds(logs[1]) for _ in range(ROUNDS))


def main() -> int:
    """Print the table; return the exit code."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name).resolve()
        check = file_check_seconds(folder)
        cold = median_interval([cold_seconds(folder / f"cold-{number}") for number in range(STARTS)])
    with servers() as (data_dir, tcp), sync.Client(embedded := f"embedded:{data_dir}", timeout=60) as user:
        user.put("key", "value")
        mebibytes, percent = idle_cost(server_pid(data_dir))
        pairs = alternate(partial(first_call_seconds, embedded), partial(first_call_seconds, tcp), CONNECTS)
    extra = median_interval([1000 * (ours - theirs) for ours, theirs in pairs])

    rows: list[Row] = [
        ("first call, server not running", f"{cold:.2f} s", "at most 1.5 s", cold.at_most(1.5)),
        ("first call, server running, beyond TCP", f"{extra:.1f} ms", "at most 20 ms", extra.at_most(20)),
        ("idle server, memory", f"{mebibytes:.1f} MiB", "at most 60 MiB", Verdict.of(mebibytes <= 60)),
        ("idle server, share of a core", f"{percent:.2f} %", "at most 1 %", Verdict.of(percent <= 1)),
        ("check of the files, CPU time per WAL batch", f"{1e6 * check:.0f} µs", "", Verdict.MET),
        *throughput_rows(),
    ]
    print(f"| on {os.cpu_count()} cores | measured ({CONFIDENCE:.0%} interval) | limit |\n|---|--:|--:|")
    for what, measured, limit, verdict in rows:
        print(f"| {what} | {measured} | {limit}{'' if verdict is Verdict.MET else f' ({verdict})'} |")
    return 0 if all(verdict is Verdict.MET for *_, verdict in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
