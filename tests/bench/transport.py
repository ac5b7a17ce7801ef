"""What discovery adds to a call of httpx or Tornado on loopback: ``make bench NAME=transport``.

Calls with and without it alternate, so that other load on the machine hits both alike. The server is uvicorn with an
empty handler, in another process. CPU time is that of the calling thread, where all of the transport's work happens.
The percentages depend on the HTTP library's own cost, so they are reported without a verdict.
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from importlib import import_module
from itertools import product
from statistics import median
from typing import Any

from tornado.httpclient import AsyncHTTPClient

from recipes import sync
from recipes.integrations.tornado import ServiceHTTPClient
from recipes.testing import EmbeddedNode
from tests.support.processes import free_port
from tests.support.waiting import until

CALLS_PER_ROUND = 10


async def app(scope: object, receive: object, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})


async def finish(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def measure_httpx(library: str, is_async: bool, kv: sync.Client, address: str, rounds: int) -> None:
    httpx, integration = import_module(library), import_module(f"recipes.integrations.{library}")
    client = httpx.AsyncClient if is_async else httpx.Client
    transport = (integration.AsyncTransport if is_async else integration.Transport)(kv)
    plain, ours = client(trust_env=False), client(transport=transport)

    async def get(http: Any, url: str) -> bytes:
        return (await finish(http.get(url))).content

    sides = [partial(get, plain, f"http://{address}/x"), partial(get, ours, "http://bench/x")]
    await compare(f"{library:7} {'async' if is_async else 'blocking':8}", sides, rounds)
    for http in (plain, ours):
        await finish(http.aclose() if is_async else http.close())


async def measure_tornado(kv: sync.Client, address: str, rounds: int) -> None:
    plain, ours = AsyncHTTPClient(), ServiceHTTPClient(kv)

    async def get(http: Any, url: str) -> bytes:
        return (await http.fetch(url)).body

    sides = [partial(get, plain, f"http://{address}/x"), partial(get, ours, "http://bench/x")]
    await compare(f"tornado {'async':8}", sides, rounds)
    plain.close()
    await ours.close()


async def compare(label: str, sides: Sequence[Callable[[], Awaitable[bytes]]], rounds: int) -> None:
    """Print the medians of a plain call, and the overheads of one with discovery in wall time and CPU time."""
    wall: tuple[list[float], ...] = ([], [])
    cpu: tuple[list[float], ...] = ([], [])
    for number in range(rounds):
        for side in (0, 1) if number % 2 else (1, 0):
            began, used = time.perf_counter(), time.thread_time()
            for _ in range(CALLS_PER_ROUND):
                assert await sides[side]() == b"ok"
            wall[side].append((time.perf_counter() - began) / CALLS_PER_ROUND)
            cpu[side].append((time.thread_time() - used) / CALLS_PER_ROUND)
    overheads = [median(ours / plain for plain, ours in zip(*times, strict=True)) - 1 for times in (wall, cpu)]
    print(
        label,
        f"wall {median(wall[0]) * 1e6:5.0f} µs {overheads[0]:+6.1%}",
        f"CPU {median(cpu[0]) * 1e6:5.0f} µs {overheads[1]:+6.1%}",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=200)
    rounds = parser.parse_args().rounds
    port = free_port()
    address = f"127.0.0.1:{port}"
    options = ["--host=127.0.0.1", f"--port={port}", "--lifespan=off", "--log-level=warning"]
    server = subprocess.Popen([sys.executable, "-m", "uvicorn", "tests.bench.transport:app", *options])
    try:
        until(lambda: is_listening(port), "uvicorn did not start")
        with EmbeddedNode() as node, sync.Client(node.endpoint) as kv, sync.Registry(kv).register("bench", address):
            for library, is_async in product(("httpx", "httpx2"), (False, True)):
                asyncio.run(measure_httpx(library, is_async, kv, address, rounds))
            asyncio.run(measure_tornado(kv, address, rounds))
    finally:
        server.terminate()
        server.wait()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


if __name__ == "__main__":
    main()
