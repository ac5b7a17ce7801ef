"""``python -m tests.bench.embedded``: what an ``embedded:PATH`` endpoint costs, compared with a server on loopback TCP.

Each first call is made by a new process that has already imported the library. Exits with 1 if a limit is missed.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import geometric_mean, median

from kvserver.embedded.file_guard import FileGuard
from kvserver.storage import OsFileSystem, Wal
from recipes import Client, sync
from tests.support.embedded import end_servers, server_pid
from tests.support.processes import NodeProcess

STARTS = 5
CONNECTS = 9
IDLE_SECONDS = 8.0
ROUNDS = 11
ROUND_SECONDS = 0.25
TASKS = 50
BATCHES = 200
WATCHED_FILES = 6
"""Three locks, a log segment and two snapshots."""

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


def blocking_rate(endpoint: str, call: Callable[[sync.Client], object]) -> float:
    """Return the calls per second of one thread."""
    with sync.Client(endpoint, timeout=60) as kv:
        call(kv)
        began = time.perf_counter()
        calls = 0
        while (elapsed := time.perf_counter() - began) < ROUND_SECONDS:
            call(kv)
            calls += 1
    return calls / elapsed


async def concurrent_put_rate(endpoint: str) -> float:
    """Return the puts per second of many tasks."""

    async def put_until(deadline: float) -> int:
        calls = 0
        while time.perf_counter() < deadline:
            await kv.put("key", "value")
            calls += 1
        return calls

    async with Client(endpoint, timeout=60) as kv:
        await kv.get("key")
        began = time.perf_counter()
        calls = await asyncio.gather(*(put_until(began + ROUND_SECONDS) for _ in range(TASKS)))
        return sum(calls) / (time.perf_counter() - began)


LOADS: dict[str, Callable[[str], float]] = {
    "blocking get": lambda endpoint: blocking_rate(endpoint, lambda kv: kv.get("key")),
    "blocking put": lambda endpoint: blocking_rate(endpoint, lambda kv: kv.put("key", "value")),
    f"put, {TASKS} tasks": lambda endpoint: asyncio.run(concurrent_put_rate(endpoint)),
}


def throughput_ratio(load: Callable[[str], float], embedded: str, tcp: str) -> float:
    """Return the median ratio of rounds that alternate between the two servers."""
    ratios = []
    for number in range(ROUNDS):
        order = (embedded, tcp) if number % 2 else (tcp, embedded)
        rates = {endpoint: load(endpoint) for endpoint in order}
        ratios.append(rates[embedded] / rates[tcp])
    return median(ratios)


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
        data_dir = folder / "data"
        embedded = f"embedded:{data_dir}"
        check = file_check_seconds(folder)
        cold = median(cold_seconds(folder / f"cold-{number}") for number in range(STARTS))
        try:
            with NodeProcess(data_dir=folder / "tcp") as node, sync.Client(embedded, timeout=60) as user:
                user.put("key", "value")
                mebibytes, percent = idle_cost(server_pid(data_dir))
                extra = median(
                    first_call_seconds(embedded) - first_call_seconds(node.endpoint) for _ in range(CONNECTS)
                )
                ratios = {name: throughput_ratio(load, embedded, node.endpoint) for name, load in LOADS.items()}
        finally:
            end_servers(data_dir)

    mean = geometric_mean(ratios.values())
    rows = [
        ("first call, server not running", f"{cold:.2f} s", "at most 1.5 s", cold <= 1.5),
        ("first call, server running, beyond TCP", f"{1000 * extra:.1f} ms", "at most 20 ms", extra <= 0.02),
        ("idle server, memory", f"{mebibytes:.1f} MiB", "at most 60 MiB", mebibytes <= 60),
        ("idle server, share of a core", f"{percent:.2f} %", "at most 1 %", percent <= 1),
        ("check of the files, CPU time per WAL batch", f"{1e6 * check:.0f} µs", "", True),
        ("throughput against loopback TCP, geometric mean", f"{mean:.2f}", "at least 1.0", mean >= 1),
        *((f"throughput: {name}", f"{ratio:.2f}", "", True) for name, ratio in ratios.items()),
    ]
    print(f"| on {os.cpu_count()} cores | measured | limit |\n|---|--:|--:|")
    for what, measured, limit, is_met in rows:
        print(f"| {what} | {measured} | {limit}{'' if is_met else ' (missed)'} |")
    return 0 if all(is_met for *_, is_met in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
