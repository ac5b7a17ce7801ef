"""SIGTERM and SIGINT for a service that runs without a web server."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def on_stop_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Call ``stop`` at SIGTERM or SIGINT during the block.

    Afterwards SIGINT interrupts again, which cuts the shutdown short. A further SIGTERM stays harmless if one has
    arrived: supervisors often send two, and handlers are still finishing.
    """
    received: set[int] = set()

    def handle(number: int, _: object) -> None:
        if not received:
            stop()
        received.add(number)

    previous = {number: signal.signal(number, handle) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in previous.items():
            if number == signal.SIGINT or not received:
                signal.signal(number, handler)
