"""Rate limiter: three clients share a limit of 50 calls per second.

    python -m examples.ratelimiter

It prints::

    60 calls at 50 per second took over a second
"""

from __future__ import annotations

import asyncio
import time

from examples.running import run
from recipes import Client, RateLimiter


async def main(kv: Client) -> None:
    """Make 20 calls from each client, as fast as the limiter allows."""

    async def client() -> None:
        async with RateLimiter(kv, "examples-service", 50, burst=1) as limiter:
            for _ in range(20):
                await limiter.acquire()  # the rate-limited call goes after this

    started = time.monotonic()
    await asyncio.gather(*(client() for _ in range(3)))
    seconds = time.monotonic() - started
    print(f"60 calls at 50 per second took {'over' if seconds > 1 else 'under'} a second")


if __name__ == "__main__":
    run(main)
