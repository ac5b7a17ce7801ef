"""A client that writes while a test does something to the servers."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from recipes.client.transport.tls import Tls
from recipes.errors import ClientError
from recipes.sync import Client


@contextmanager
def writing(endpoints: str, prefix: str = "n/", tls: Tls | None = None, interval: float = 0.02) -> Iterator[list[int]]:
    """Write numbered keys continuously; yields the numbers that were acknowledged.

    Without ``interval``, the seconds between two writes, the load takes the CPU from the members that are restarting.
    """
    acknowledged: list[int] = []
    over = threading.Event()

    def write() -> None:
        with Client(endpoints, timeout=10, tls=tls) as kv:
            number = 0
            while not over.wait(interval):
                number += 1
                try:
                    kv.put(f"{prefix}{number:06}", str(number))
                except ClientError:
                    continue
                acknowledged.append(number)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield acknowledged
    finally:
        over.set()
        writer.join()
