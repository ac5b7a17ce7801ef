"""``python -m tests.tools.sizing``: measure what a member needs, and write it into ``docs/sizing.md``.

It reads memory, disk and processor time from Linux, so other work on the machine matters little.
"""

from __future__ import annotations

import asyncio
import os
import random
import re
import resource
import time
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from kvserver import __version__
from recipes import Client, Put, Session
from tests.bench.report import cpu_model
from tests.support.processes import NodeProcess
from tests.tools.pages import ROOT

PAGE = ROOT / "docs/sizing.md"
CLIENTS = 1000
LOAD_SECONDS = 10


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table in Markdown."""
    lines = [[" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in [head, ["---"] * len(head), *rows]]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def processor_seconds(server: NodeProcess) -> float:
    """Return the processor time that a server has used."""
    fields = Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def space(server: NodeProcess) -> list[str]:
    """Return a server's peak of resident memory, and the size of its files."""
    (peak_kib,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{server.pid}/status").read_text())
    blocks = sum(file.stat().st_blocks for file in server.data_dir.rglob("*"))
    return [f"{int(peak_kib) / 1024:,.0f} MiB", f"{blocks / 2048:,.0f} MiB"]


async def with_keys(count: int) -> list[str]:
    """Return the row for so many keys."""
    with NodeProcess() as server:
        async with Client(server.endpoint, timeout=120) as kv:
            for first in range(0, count, 100):
                await kv.txn(then=[Put(f"key/{first + n:028}", random.randbytes(256)) for n in range(100)])
        used = space(server)
        server.stop()
        server.start()
        return [f"{count:,} keys", *used, f"{processor_seconds(server):.1f} s for a restart"]


async def with_clients() -> list[str]:
    """Return the row for many clients, each with a session, a watch and a put a second."""

    async def write(kv: Client, number: int) -> None:
        for second in range(LOAD_SECONDS):
            await asyncio.sleep(began + second + number / CLIENTS - time.monotonic())
            await kv.put(f"key/{number}", random.randbytes(256))

    with NodeProcess() as server:
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(Client(server.endpoint, timeout=120)) for _ in range(CLIENTS)]
            for number, kv in enumerate(clients):
                await stack.enter_async_context(Session(kv))
                await stack.enter_async_context(kv.watch(f"key/{number}"))
            began, before = time.monotonic(), processor_seconds(server)
            await asyncio.gather(*map(write, clients, range(CLIENTS)))
            share = (processor_seconds(server) - before) / LOAD_SECONDS
            return [f"{CLIENTS:,} clients", *space(server), f"{share:.0%} of a core"]


async def measure() -> str:
    """Return the table, and what it was measured on."""
    rows = [await with_keys(10_000), await with_keys(1_000_000), await with_clients()]
    figures = table(["load", "peak memory", "disk", "CPU"], rows)
    return f"{figures}\n\nMeasured with kvserver {__version__} on {cpu_model()}, {os.cpu_count()} cores."


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    figures = asyncio.run(measure())
    print(figures)
    PAGE.write_text(re.sub(r"(?s)(?<=<!-- measured sizes -->\n).*?(?=<!-- end -->)", figures + "\n", PAGE.read_text()))
