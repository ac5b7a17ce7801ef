"""How quick the console is in a very full store, and what it costs the node.

``python -m tests.recipes.ctl.console.large`` fills a node, opens each page and prints a table; with ``--etcd`` it
takes genuine etcd.

The times are those until a page's whole first content is there. The stalls are what the node counts when its loop runs
late: with nobody at the console, while pages are opened, and while each is kept open. On a machine that does other work
too the first of them tells how much is that.
"""

from __future__ import annotations

import argparse
import asyncio
import http.client
import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median
from urllib.parse import quote, urlsplit

from recipes import Client, Put
from recipes._runtime.instance import Instance
from recipes.formats import Native
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess, ServerProcess

KEYS, LOCKS, INSTANCES = 100_000, 5_000, 2_000
WORKERS = 1_000
HANDLERS = 46
AT_ONCE = 100
TTL_SECONDS = 3600
STALL_SECONDS = 0.005
WATCHED_SECONDS = 5.0
ROUNDS = 5

PATHS = (
    "/",
    "/keys",
    "/keys?below=data/",
    "/keys?key=data/099999",
    "/search?for=nowhere",
    "/services",
    "/services?service=web",
    "/workers",
    "/workers?service=web&worker=999",
    "/locks",
    "/locks?lock=locks/4999",
    "/configurations",
    "/queues",
    "/work",
    "/topics",
    "/timetables",
    "/partitions",
    "/members",
    "/users",
)


async def fill(endpoint: str) -> None:
    """Write everything."""
    async with Client(endpoint, timeout=60) as kv:
        for start in range(0, KEYS, AT_ONCE):
            await kv.txn(then=[Put(f"data/{number:06}", "x" * 64) for number in range(start, start + AT_ONCE)])

        async def hold(key: str, value: str | bytes) -> None:
            lease = await kv.grant_lease(TTL_SECONDS)
            await kv.put(key.format(f"{lease:x}"), value, lease=lease)

        def record(number: int) -> bytes:
            return Native().encode(Instance("web", str(number), f"10.0.0.1:{number + 1}"), 0) or b""

        wanted = [(f"locks/{number}/{{}}", f"worker {number}") for number in range(LOCKS)]
        found = [(f"services/web/{number}", record(number)) for number in range(INSTANCES)]
        handlers = [{"kind": "task", "name": f"web.task{number}", "pool": "default"} for number in range(HANDLERS)]
        await kv.put("services.handlers/web/00.json", json.dumps(handlers))
        worker = {
            "host": "web",
            "version": "0.5.0",
            "started": int(time.time()),
            "pools": ["default"],
            "state": "running",
        }
        workers = [(f"services.processes/web/00/{pid}", json.dumps(worker | {"pid": pid})) for pid in range(WORKERS)]
        everything: list[tuple[str, str | bytes]] = [*wanted, *found, *workers]
        for start in range(0, len(everything), AT_ONCE):
            await asyncio.gather(*(hold(*one) for one in everything[start : start + AT_ONCE]))


@contextmanager
def console(endpoint: str) -> Iterator[str]:
    """Run ``kvctl console``; yield its address, ``host:port``."""
    flags = ["--endpoints", endpoint, "--listen", "127.0.0.1:0", "--open=false", "--public"]
    command = [sys.executable, "-m", "recipes.ctl", "console", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield urlsplit(process.stdout.readline().split()[4]).netloc
        finally:
            process.terminate()


def fetch(address: str, path: str) -> tuple[float, bytes]:
    """Return how long a page took, in milliseconds, and the page."""
    connection = http.client.HTTPConnection(address, timeout=60)
    began = time.perf_counter()
    connection.request("GET", path)
    answer = connection.getresponse()
    body = answer.read()
    took = (time.perf_counter() - began) * 1000
    connection.close()
    assert answer.status == 200, (path, answer.status, body)
    return took, body


def keep_open(address: str, path: str, seconds: float) -> None:
    """Follow a page as browsers do, for some seconds; what comes in that time fits into the connection's buffers."""
    connection = http.client.HTTPConnection(address, timeout=60)
    connection.request("GET", f"/events?view={quote(f'old:{path}')}")
    connection.getresponse()
    time.sleep(seconds)
    connection.close()


def stalls(server: ServerProcess) -> float:
    """Return how often the node's loop was late by more than 5 ms so far; 0 for genuine etcd."""
    connection = http.client.HTTPConnection(*server.endpoint.split(":"), timeout=10)
    connection.request("GET", "/metrics")
    text = connection.getresponse().read().decode()
    connection.close()
    found = dict(re.findall(r'^kvserver_loop_stall_seconds_bucket{le="([^"]+)"} (\S+)$', text, re.MULTILINE))
    return float(found["+Inf"]) - float(found[str(STALL_SECONDS)]) if found else 0.0


def main() -> None:
    """Run it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--etcd", action="store_true", help="genuine etcd instead of kvserver")
    options = parser.parse_args()
    server = GenuineEtcd(release=newest(), args=["--unsafe-no-fsync"]) if options.etcd else NodeProcess()
    with server:
        asyncio.run(fill(server.endpoint))
        # Let the server finish the background work that the load has caused.
        time.sleep(5)
        before = stalls(server)
        time.sleep(WATCHED_SECONDS)
        print(f"stalls in {WATCHED_SECONDS:.0f} s without the console: {stalls(server) - before:.0f}")
        with console(server.endpoint) as address:
            print(f"{'page':<28}{'first ms':>10}{'median ms':>10}{'stalls':>8}{'kept open':>11}")
            for path in PATHS:
                counts = [stalls(server)]
                times = [fetch(address, path)[0] for _ in range(ROUNDS)]
                counts.append(stalls(server))
                keep_open(address, path, WATCHED_SECONDS)
                counts.append(stalls(server))
                opened, kept = counts[1] - counts[0], counts[2] - counts[1]
                print(f"{path:<28}{times[0]:>10.0f}{median(times):>10.0f}{opened:>8.0f}{kept:>11.0f}", flush=True)


if __name__ == "__main__":
    main()
