"""``python -m tests.bench.in_flight``: the peak memory of a server with many large or stalled responses in flight.

Each scenario runs on this checkout and on the last release. Exits with 1 if this checkout exceeds its memory budget.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

from kvserver.proto.rpc_pb2 import WatchCreateRequest, WatchRequest
from recipes import Client, Get, Put
from tests.compatibility.released import checkout
from tests.support.processes import NodeProcess
from tests.support.stalled import stalled_http2

READERS = 12
_rng = Random(1)


class MeasuredNode(NodeProcess):
    def __init__(self, program: Sequence[str], budget_mib: int) -> None:
        super().__init__(args=[f"--memory-budget-bytes={budget_mib << 20}"])
        self._program = program

    def command(self) -> list[str]:
        return [*self._program, *super().command()[3:]]

    def memory_mib(self, field: str) -> float:
        found = re.search(rf"{field}:\s+(\d+) kB", Path(f"/proc/{self.pid}/status").read_text())
        assert found is not None
        return int(found[1]) / 1024


async def _fill(kv: Client, keys: int, value_bytes: int) -> None:
    for first in range(0, keys, 100):
        await kv.txn(then=[Put(f"k/{number:06d}", _rng.randbytes(value_bytes)) for number in range(first, first + 100)])


async def _readers(read: Callable[[Client], Awaitable[object]], node: MeasuredNode, kv: Client) -> None:
    await _fill(kv, 9000, 2000)

    async def reader() -> None:
        async with Client(node.endpoint, timeout=120) as own:
            await read(own)

    await asyncio.gather(*(reader() for _ in range(READERS)))


async def _json_readers(keys: int, value_bytes: int, node: MeasuredNode, kv: Client) -> None:
    await _fill(kv, keys, value_bytes)
    body = b'{"key":"%b","range_end":"%b"}' % (b64encode(b"k/"), b64encode(b"k0"))

    def read() -> None:
        try:
            with urllib.request.urlopen(f"{node.client_url}/v3/kv/range", body) as response:
                while response.read(1 << 20):
                    pass
        except urllib.error.HTTPError as error:
            if error.code != 429:
                raise

    with ThreadPoolExecutor(READERS) as threads:
        await asyncio.gather(*(asyncio.wrap_future(threads.submit(read)) for _ in range(READERS)))


async def _stalled_watchers(window: int, rounds: int, node: MeasuredNode, kv: Client) -> None:
    keys = [f"k/{number:06d}" for number in range(100)]
    with ExitStack() as sockets:
        for key in keys:
            request = WatchRequest(create_request=WatchCreateRequest(key=key.encode())).SerializeToString()
            sock = stalled_http2(node.port, "/etcdserverpb.Watch/Watch", request, window=window, half_close=False)
            sockets.enter_context(sock)
        for _ in range(rounds):
            await _fill(kv, len(keys), 10_000)


async def _stalled_backups(node: MeasuredNode, kv: Client) -> None:
    with ExitStack() as sockets:
        for _ in range(4):
            await _fill(kv, 5000, 10_000)
            sockets.enter_context(stalled_http2(node.port, "/etcdserverpb.Maintenance/Snapshot", b""))
        await _fill(kv, 5000, 10_000)


_ALL = Get("k/", prefix=True)
SCENARIOS: dict[str, tuple[int, Callable[[MeasuredNode, Client], Awaitable[None]]]] = {
    "12 ranges of 18 MB": (160, partial(_readers, lambda kv: kv.range("k/", prefix=True))),
    "the same in read-only txns": (160, partial(_readers, lambda kv: kv.txn(then=[_ALL]))),
    "the same in writing txns": (160, partial(_readers, lambda kv: kv.txn(then=[Put("x", "1"), _ALL]))),
    "the same as JSON": (160, partial(_json_readers, 9000, 2000)),
    "12 JSON ranges of 100,000 small keys": (160, partial(_json_readers, 100_000, 8)),
    "100 watchers stalled by flow control": (160, partial(_stalled_watchers, 65_535, 150)),
    "100 watchers stalled by their sockets": (160, partial(_stalled_watchers, 1 << 30, 500)),
    "4 stalled backups": (256, _stalled_backups),
}
"""The memory budget in MiB and the load, by name."""


async def _peak_mib(name: str, program: Sequence[str]) -> int:
    budget_mib, load = SCENARIOS[name]
    with MeasuredNode(program, budget_mib) as node:
        async with Client(node.endpoint, timeout=120) as kv:
            await load(node, kv)
        return int(node.memory_mib("VmHWM"))


def main() -> int:
    """Print a line for each scenario."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.in_flight", description=__doc__)
    parser.add_argument("--only", default="", help="scenarios whose name contains this text")
    options = parser.parse_args()
    print(f"{'peak RSS in MiB':<40} {'budget':>6} {checkout.LATEST_VERSION:>6} {'now':>6}")
    exceeded = False
    for name, (budget_mib, _) in SCENARIOS.items():
        if options.only in name:
            before = asyncio.run(_peak_mib(name, checkout.server(checkout.LATEST)))
            now = asyncio.run(_peak_mib(name, (sys.executable, "-m", "kvserver")))
            print(f"{name:<40} {budget_mib:6} {before:6} {now:6}", flush=True)
            exceeded = exceeded or now > budget_mib
    return int(exceeded)


if __name__ == "__main__":
    sys.exit(main())
