"""Counts a process's operations in a file that the benchmark reads, and holds the work of a task.

The applications in this directory are what a user would write. They are imported by their products' own commands, with
the address of their server in ``BENCH_ADDRESS``, and import nothing from the tests.
"""

import mmap
import os
import struct
import threading
import time
from pathlib import Path

ADDRESS = os.environ["BENCH_ADDRESS"]
TASK_SECONDS = float(os.environ["BENCH_TASK_SECONDS"])
HOLD_SECONDS = 0.002
COUNT = struct.Struct("q")

_lock = threading.Lock()
# The keys are process ids, because workers may be forked.
_counts: dict[int, mmap.mmap] = {}


def count(operations: int = 1) -> None:
    """Add to this process's count, without a system call that would release the GIL."""
    with _lock:
        pid = os.getpid()
        if pid not in _counts:
            with Path(f"{pid}.count").open("w+b") as file:
                file.truncate(COUNT.size)
                _counts[pid] = mmap.mmap(file.fileno(), 0)
        COUNT.pack_into(_counts[pid], 0, COUNT.unpack_from(_counts[pid])[0] + operations)


def work() -> None:
    """The body of every task."""
    if TASK_SECONDS:
        time.sleep(TASK_SECONDS)
    count()
