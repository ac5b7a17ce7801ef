"""What ``svc.limit`` and ``put(ttl=)`` cost: ``make bench-limits``. Fails if a count misses its target.

Requests are those that the server counted. Rates are of blocking processes, against the fixed window of the ``limits``
package on a Redis that syncs each write. Rounds alternate between the two, and the median counts.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from importlib.metadata import version
from multiprocessing import get_context
from tempfile import TemporaryDirectory
from urllib.request import urlopen

from prometheus_client.parser import text_string_to_metric_families

from recipes import Client, sync
from tests.bench.redis_server import RedisProcess, missing
from tests.support.processes import NodeProcess

CALLS = 5
PER_SECONDS = 3600
COUNTED_CALLS = 1000
ROUNDS = 3
ROUND_SECONDS = 1.5
PROCESSES = 8
EXPIRING_KEYS = 100_000
WRITERS = 64
LEASES_MAX = 1000

Allow = Callable[[str], bool]

_numbers = itertools.count()


@cache
def ours(endpoint: str) -> Allow:
    return sync.Service("bench", endpoints=endpoint).limit("login", CALLS, per=PER_SECONDS).allow


@cache
def on_redis(endpoint: str) -> Allow:
    from limits import RateLimitItemPerSecond
    from limits.storage import storage_from_string
    from limits.strategies import FixedWindowRateLimiter

    limiter = FixedWindowRateLimiter(storage_from_string(f"redis://{endpoint}"))
    item = RateLimitItemPerSecond(CALLS, PER_SECONDS)
    return lambda key: limiter.hit(item, key)


def use_new_key(allow: Allow) -> str:
    """Make all the calls that a new key is allowed, and return the key."""
    key = f"user-{os.getpid()}-{next(_numbers)}"
    for _ in range(CALLS):
        assert allow(key)
    return key


def rate(connect: Callable[[str], Allow], endpoint: str, is_allowed: bool) -> float:
    """Return one process's calls per second."""
    allow = connect(endpoint)
    exhausted = use_new_key(allow)
    calls = 0
    began = time.perf_counter()
    while time.perf_counter() < began + ROUND_SECONDS:
        if is_allowed:
            use_new_key(allow)
            calls += CALLS
        else:
            assert not allow(exhausted)
            calls += 1
    return calls / (time.perf_counter() - began)


def requests_served(node: NodeProcess) -> int:
    with urlopen(f"{node.client_url}/metrics") as response:
        families = text_string_to_metric_families(response.read().decode())
    samples = (sample for family in families for sample in family.samples)
    return int(sum(sample.value for sample in samples if sample.name == "grpc_server_handled_total"))


def count_requests(node: NodeProcess) -> tuple[float, float]:
    """Return the requests per allowed call and per repeated rejection."""
    allow = ours(node.endpoint)
    exhausted = use_new_key(allow)
    allow(exhausted)
    at_start = requests_served(node)
    for _ in range(COUNTED_CALLS // CALLS):
        use_new_key(allow)
    after_allowed = requests_served(node)
    for _ in range(COUNTED_CALLS):
        assert not allow(exhausted)
    return (after_allowed - at_start) / COUNTED_CALLS, (requests_served(node) - after_allowed) / COUNTED_CALLS


def compare(node: NodeProcess, redis: RedisProcess) -> None:
    sides = {ours: node.endpoint, on_redis: redis.endpoint}
    for processes, is_allowed in ((1, True), (PROCESSES, True), (1, False)):
        rates: dict[object, list[float]] = {side: [] for side in sides}
        with ProcessPoolExecutor(processes, get_context("spawn")) as pool:
            for _, (side, endpoint) in itertools.product(range(ROUNDS), sides.items()):
                running = [pool.submit(rate, side, endpoint, is_allowed) for _ in range(processes)]
                rates[side].append(sum(one.result() for one in running))
        here, there = (statistics.median(rates[side]) for side in sides)
        print(
            f"{'allowed' if is_allowed else 'rejected'} calls per second, processes={processes}: {here:,.0f}; "
            f"limits {version('limits')} on Redis: {there:,.0f}; ratio {here / there:.2f}"
        )


async def count_leases(endpoint: str) -> int:
    """Return the leases that the expiring keys need. Half of them are put with ``if_absent``."""
    numbers = iter(range(EXPIRING_KEYS))

    async def write() -> None:
        for number in numbers:
            assert await kv.put(f"seen/{number}", "1", ttl=3600, if_absent=number % 2 == 0)

    async with Client(endpoint, timeout=60) as kv:
        await asyncio.gather(*(write() for _ in range(WRITERS)))
        return len({item.lease_id async for item in kv.scan("seen/")})


def main() -> int:
    if problems := missing("redis", "limits"):
        print("Rate limits are left out.", *problems, sep="\n  ", file=sys.stderr)
        return 0
    with TemporaryDirectory() as directory, NodeProcess() as node, RedisProcess(data_dir=directory) as redis:
        per_allowed, per_rejected = count_requests(node)
        print(f"requests per allowed call: {per_allowed:.2f} (target: 1)")
        print(f"requests per repeated rejection: {per_rejected:.2f} (target: 0)")
        compare(node, redis)
        leases = asyncio.run(count_leases(node.endpoint))
        print(f"leases for {EXPIRING_KEYS:,} keys with ttl=3600: {leases} (target: under {LEASES_MAX:,})")
    return int(round(per_allowed, 2) != 1 or per_rejected != 0 or leases >= LEASES_MAX)


if __name__ == "__main__":
    sys.exit(main())
