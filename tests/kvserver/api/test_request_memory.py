"""A server process slows its senders down, and stays within its memory budget."""

from __future__ import annotations

import asyncio
import re
import sys
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from recipes import Client
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.asyncio, pytest.mark.processes, pytest.mark.slow, pytest.mark.release]

BUDGET_BYTES = 256 << 20


def peak_bytes(pid: int) -> int:
    (kibibytes,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kibibytes) << 10


@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak from /proc")
async def test_concurrent_large_puts_all_succeed_within_the_memory_budget() -> None:
    document = Random(0).randbytes(1_000_000)

    async def save(endpoint: str, key: str) -> None:
        async with Client(endpoint, timeout=120) as kv:
            await asyncio.gather(*(kv.put(key, document) for _ in range(30)))

    with closing(NodeProcess(args=[f"--memory-budget-bytes={BUDGET_BYTES}"])) as node:
        node.start()
        await asyncio.gather(*(save(node.endpoint, f"documents/{number}") for number in range(8)))
        assert peak_bytes(node.pid) <= BUDGET_BYTES
