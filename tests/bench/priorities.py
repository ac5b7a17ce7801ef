"""Who gets a processor first while small calls are measured beside big work.

Clients have machines of their own; here they share one with the server. So the process that measures does not wait for
a processor, and the clients of the big work get one when the servers leave it. This needs root: without it all are
alike, and latencies contain the clients' own waiting.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

LOW = 10
"""The niceness of clients: a tenth of a server's share where both want the same processor."""


def measure_first() -> None:
    """Let this process have a processor whenever it wants one."""
    if os.geteuid() == 0:
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))


@contextmanager
def behind_servers() -> Iterator[None]:
    """Let the threads of this process, and those that they start, come after the servers."""
    _be_nice(LOW)
    try:
        yield
    finally:
        _be_nice(0)


def _be_nice(niceness: int) -> None:
    if os.geteuid() == 0:
        for thread in Path("/proc/self/task").iterdir():
            try:
                os.setpriority(os.PRIO_PROCESS, int(thread.name), niceness)
            except ProcessLookupError:
                # The thread has exited since it was listed.
                continue
