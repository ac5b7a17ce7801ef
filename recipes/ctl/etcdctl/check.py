"""``check perf`` and ``check datascale``: test a cluster's throughput and memory usage.

Both write under a dedicated prefix, which must be empty beforehand and is cleared afterwards. Workloads, pass criteria
and output match etcdctl's, but its clients are modelled as concurrent calls on one connection.
"""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from math import inf

from recipes.client.client import Client, client_for
from recipes.ctl.core.application import connected
from recipes.ctl.core.exit_codes import EXIT_BAD_FEATURE, EXIT_ERROR, EXIT_INVALID_INPUT, CommandError
from recipes.ctl.core.gotext import quote
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.progress import ProgressLine
from recipes.ctl.core.settings import http_tls_context
from recipes.ctl.inventory.cert_expiry import read_metrics
from recipes.errors import RecipeError

CLEANUP_SECONDS_MAX = 30.0
PERF_SECONDS = 60.0
THROUGHPUT_SHARE_MIN = 0.9
SLOWEST_SECONDS_MAX = 0.5
DEVIATION_SECONDS_MAX = 0.1

_LOADS = {
    name: size for size, names in {"s": "s small", "m": "m medium", "l": "l large", "xl": "xl xLarge"}.items()
    for name in names.split()
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Load:
    """A workload.

    Attributes:
        puts: Puts per second (perf) or in total (datascale).
        callers: Maximum number of puts in flight.
    """

    puts: int
    callers: int


PERF = {"s": Load(150, 50), "m": Load(1_000, 200), "l": Load(8_000, 500), "xl": Load(15_000, 1_000)}
DATASCALE = {"s": Load(10_000, 50), "m": Load(100_000, 200), "l": Load(1_000_000, 500), "xl": Load(3_000_000, 1_000)}


@dataclass(slots=True)
class Report:
    """The results of a write benchmark."""

    seconds: float = 0.0
    latencies: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)

    @property
    def puts_per_second(self) -> float:
        """The throughput."""
        return len(self.latencies) / self.seconds if self.seconds else 0.0


async def put_all(
    client: Client,
    keys: Iterator[str],
    value: bytes,
    callers: int,
    *,
    rate: float = 0.0,
    seconds: float = inf,
    progress: ProgressLine | None = None,
) -> Report:
    """Write keys concurrently and return the results.

    Args:
        client: The client.
        keys: The keys to write.
        value: The value for every key.
        callers: Maximum number of puts in flight.
        rate: Puts per second; 0 for no limit.
        seconds: The time limit. ``keys`` may run out sooner.
        progress: Receives the number of keys written.
    """
    report = Report()
    started = time.perf_counter()
    due = started

    async def call() -> None:
        nonlocal due
        for key in keys:
            if rate:
                due = max(due + 1 / rate, time.perf_counter())
                await asyncio.sleep(due - time.perf_counter())
            began = time.perf_counter()
            if began - started > seconds:
                return
            try:
                await client.put(key, value)
            except RecipeError as error:
                report.errors[str(error)] += 1
            else:
                report.latencies.append(time.perf_counter() - began)
            if progress is not None and progress.is_due():
                progress.report(f"{len(report.latencies)} keys in {time.perf_counter() - started:.0f} s")

    await asyncio.gather(*(call() for _ in range(callers)))
    report.seconds = time.perf_counter() - started
    return report


def perf(invocation: Invocation) -> None:
    """Write at a steady rate for a minute; fail if the cluster is too slow."""
    load = _load(invocation, PERF)
    connected(invocation, partial(_perf, invocation, load, PERF_SECONDS))


async def _perf(invocation: Invocation, load: Load, seconds: float, client: Client) -> None:
    keys = _keys(invocation.flags.text("prefix"), 256, int(load.puts * seconds))

    progress = ProgressLine(invocation, "wrote")

    async def write() -> Report:
        return await put_all(
            client, keys, bytes(1024), load.callers, rate=load.puts, seconds=seconds, progress=progress
        )

    report = await _measured(invocation, client, write)
    progress.end()
    if not judge(report, load.puts, invocation.line):
        invocation.line("FAIL")
        raise CommandError(EXIT_ERROR, None)
    invocation.line("PASS")


def judge(report: Report, rate: int, say: Callable[[str], None]) -> bool:
    """Print the verdict for each criterion, and return whether all passed."""
    slowest = max(report.latencies, default=0.0)
    deviation = statistics.pstdev(report.latencies) if report.latencies else 0.0
    throughput = int(report.puts_per_second) + 1
    checks = (
        (
            report.puts_per_second > THROUGHPUT_SHARE_MIN * rate,
            f"PASS: Throughput is {throughput} writes/s",
            f"FAIL: Throughput too low: {throughput} writes/s",
        ),
        (
            slowest <= SLOWEST_SECONDS_MAX,
            f"PASS: Slowest request took {slowest:f}s",
            f"Slowest request took too long: {slowest:f}s",
        ),
        (deviation <= DEVIATION_SECONDS_MAX, f"PASS: Stddev is {deviation:f}s", f"Stddev too high: {deviation:f}s"),
    )
    _print_errors(report, say)
    for is_good, good, bad in checks:
        say(good if is_good else bad)
    return not report.errors and all(is_good for is_good, _, _ in checks)


def _print_errors(report: Report, say: Callable[[str], None]) -> None:
    if report.errors:
        say("FAIL: too many errors")
        for error, count in report.errors.items():
            say(f"FAIL: ERROR({error}) -> {count}")


def datascale(invocation: Invocation) -> None:
    """Fill a member with data and report the memory used."""
    load = _load(invocation, DATASCALE)
    connected(invocation, partial(_datascale, invocation, load))


async def _datascale(invocation: Invocation, load: Load, client: Client) -> None:
    keys = _keys(invocation.flags.text("prefix"), 512, load.puts)
    used = 0.0

    async def fill() -> Report:
        nonlocal used
        before = await asyncio.to_thread(_resident_bytes, invocation, "before")
        invocation.line(
            f"Start data scale check for work load [{load.puts} key-value pairs, 1024 bytes per key-value, "
            f"{load.callers} concurrent clients]."
        )
        invocation.stdout.flush()
        progress = ProgressLine(invocation, "wrote")
        report = await put_all(client, keys, bytes(512), load.callers, progress=progress)
        progress.end()
        used = await asyncio.to_thread(_resident_bytes, invocation, "after") - before
        return report

    report = await _measured(invocation, client, fill)
    if report.errors:
        _print_errors(report, invocation.line)
        raise CommandError(EXIT_ERROR, None)
    invocation.line(f"PASS: Approximate system memory used : {used / (1 << 20):.2f} MB.")


def _load(invocation: Invocation, loads: dict[str, Load]) -> Load:
    name = invocation.flags.text("load")
    if name not in _LOADS:
        raise CommandError(EXIT_BAD_FEATURE, f"unknown load option {name}")
    return loads[_LOADS[name]]


def _keys(prefix: str, length: int, count: int) -> Iterator[str]:
    return (prefix + f"{random.getrandbits(63):x}".ljust(length, "0") for _ in range(count))


async def _measured(invocation: Invocation, client: Client, work: Callable[[], Awaitable[Report]]) -> Report:
    """Run ``work`` on an empty prefix, then clear the prefix, even after an interrupt.

    Raises:
        CommandError: The prefix is not empty.
    """
    prefix = invocation.flags.text("prefix")
    if await client.range(prefix, prefix=True, limit=1):
        text = f"prefix {quote(prefix)} is in use: choose another --prefix, or delete its keys"
        raise CommandError(EXIT_INVALID_INPUT, text)
    try:
        report = await work()
    finally:
        deleted = await client.delete(prefix, prefix=True, timeout=CLEANUP_SECONDS_MAX)
    if invocation.flags.on("auto-compact"):
        invocation.line(f"Compacting with revision {deleted.revision}")
        await client.compact(deleted.revision, physical=True, timeout=CLEANUP_SECONDS_MAX)
        invocation.line(f"Compacted with revision {deleted.revision}")
    if invocation.flags.on("auto-defrag"):
        settings = invocation.settings()
        for endpoint in settings.valid_endpoints():
            invocation.line(f"Defragmenting {quote(endpoint)}")
            async with client_for(settings.channel_config([endpoint])) as member:
                await member.maintenance.defragment(timeout=CLEANUP_SECONDS_MAX)
            invocation.line(f"Defragmented {quote(endpoint)}")
    return report


def _resident_bytes(invocation: Invocation, when: str) -> float:
    """Return the first endpoint's resident memory, from its metrics.

    Raises:
        CommandError: The metrics cannot be read.
    """
    endpoint = invocation.settings().channel_config().endpoints[0]
    _, metrics = read_metrics(endpoint, http_tls_context(invocation.flags), invocation.timeout)
    for line in metrics.splitlines():
        name, _, value = line.partition(" ")
        if name == "process_resident_memory_bytes":
            return float(value)
    if not metrics:
        invocation.line(f"fetch error: {endpoint} does not serve /metrics")
    invocation.line(f"FAIL: Could not read process_resident_memory_bytes {when} the put operations.")
    raise CommandError(EXIT_ERROR, None)
