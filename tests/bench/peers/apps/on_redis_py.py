"""Locks and reads with redis-py."""

import time

from redis import Redis
from tally import ADDRESS, HOLD_SECONDS

client = Redis.from_url(f"redis://{ADDRESS}")


def fill(tasks: int) -> None:
    client.set("key", "x" * 100)


def lock() -> None:
    with client.lock("lock", timeout=10):
        pass


def hold_lock() -> None:
    # By default, redis-py's waiters poll the lock every 100 ms.
    with client.lock("lock", timeout=10):
        time.sleep(HOLD_SECONDS)


def hold_lock_polling_often() -> None:
    with client.lock("lock", timeout=10, sleep=0.001):
        time.sleep(HOLD_SECONDS)


def get() -> None:
    assert client.get("key")
