"""The worker pool runs as a program, loses a worker, and still counts right."""

from __future__ import annotations

import subprocess
import sys

import pytest

from examples.worker_pool.worker import count_primes
from recipes.testing import EmbeddedNode

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.only_warnings, pytest.mark.release]


@pytest.mark.parametrize(("first", "last", "count"), [(0, 1, 0), (0, 10, 4), (10, 20, 4), (24, 29, 0), (0, 1000, 168)])
def test_worker_pool_example_counts_the_primes_in_a_range(first: int, last: int, count: int) -> None:
    assert count_primes(first, last) == count


def test_worker_pool_reassigns_work_of_a_crashed_worker(kv_node: EmbeddedNode) -> None:
    command = [sys.executable, "-m", "examples.worker_pool", "--endpoints", kv_node.endpoint]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=True)
    lines = done.stdout.splitlines()
    assert lines[0] == "workers: ada, bob, cy"
    assert lines[-1] == "33860 primes below 400000"
    assert "cy crashed; 1 range reassigned" in lines
