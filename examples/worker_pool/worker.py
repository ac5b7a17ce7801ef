"""A worker: claims ranges, counts their primes, and reports its progress."""

from __future__ import annotations

import asyncio
import os

from recipes import Client, Work

POOL = "examples-primes"
STEPS = 4
"""Progress reports per range."""


def count_primes(first: int, last: int) -> int:
    """Return how many primes there are from ``first`` to before ``last``."""
    is_prime = bytearray([1]) * (last - first)
    for number in range(min(2, last) - first):
        is_prime[number] = 0
    for factor in range(2, int(last**0.5) + 1):
        start = max(factor * factor, -(-first // factor) * factor)
        is_prime[start - first :: factor] = bytes(len(range(start, last, factor)))
    return sum(is_prime)


async def work(endpoints: str, name: str, dies: bool) -> None:
    """Process jobs until interrupted.

    Args:
        endpoints: The servers.
        name: The worker's name.
        dies: Whether this process crashes halfway through a range.
    """
    async with (
        Client(endpoints) as kv,
        Work(kv, POOL).worker(name, data=f"process {os.getpid()}", ttl=2) as jobs,
    ):
        async for job in jobs:
            async with job:
                first, last = map(int, job.text.split("-"))
                size = (last - first) // STEPS
                found = 0
                for step in range(STEPS):
                    start = first + step * size
                    found += await asyncio.to_thread(count_primes, start, start + size)
                    await job.report((step + 1) / STEPS, job.text)
                    if dies and step == 1:
                        os._exit(1)
                job.set_result(str(found))
