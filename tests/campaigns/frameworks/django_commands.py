"""Django's management commands with a ``Service`` in the project."""

from __future__ import annotations

import time

from tests.campaigns.frameworks.harness import APPS, Harness


def django(harness: Harness) -> str:
    """``check`` needs no cluster. A worker started during an outage joins later, and leaks no database connection."""
    began = time.monotonic()
    assert harness.run(f"{APPS}.manage", "check").wait(60) == 0, "check failed while the cluster was down"
    seconds = time.monotonic() - began
    worker = harness.run(f"{APPS}.manage", "worker")
    harness.wait_for_more("started", 1)
    harness.node.start()
    harness.wait_for_more("left open", 6)
    worker.terminate()
    assert worker.wait(60) == 0, "SIGTERM did not stop the worker cleanly"
    left_open = [entry.value for entry in harness.entries("left open")]
    assert not any(left_open), f"connections of earlier handlers were still open: {left_open}"
    return f"check took {seconds:.1f} s without a cluster; {len(left_open)} handlers left no database connection open"
