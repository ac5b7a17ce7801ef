"""``python -m tests.bench.websockets``: watchers and memory for the sockets of the guide's Tornado room.

The member, the application and the browsers are three processes. Each round opens the sockets, publishes one message to
each room, waits until every socket has it, and closes the sockets. Python keeps most of the memory that it frees, so a
leak shows as growth from one round to the next.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import resource
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tornado.websocket import WebSocketClientConnection, websocket_connect

from recipes import Client, Topic
from tests.docs import tornado_room
from tests.support.processes import NodeProcess, free_port
from tests.support.waiting import eventually

CONCURRENT_HANDSHAKES = 50


def _rss_mib(pid: int) -> float:
    [kib] = re.findall(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(kib) / 1024


def _watchers(node: NodeProcess) -> int:
    with urllib.request.urlopen(f"{node.client_url}/metrics") as response:
        [count] = re.findall(r"(?m)^etcd_debugging_mvcc_watcher_total (\S+)", response.read().decode())
    return int(float(count))


async def _settled_watchers(node: NodeProcess) -> int:
    """Return the number of watchers once it has not changed for a second."""
    previous = None
    while (count := _watchers(node)) != previous:
        previous = count
        await asyncio.sleep(1)
    return count


@contextmanager
def _application(node: NodeProcess, port: int) -> Iterator[int]:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "chat.py")
        path.write_text(tornado_room.program(port))
        with subprocess.Popen([sys.executable, path], env=os.environ | {"KVCTL_ENDPOINTS": node.endpoint}) as process:
            try:
                yield process.pid
            finally:
                process.kill()


async def _open(port: int, rooms: list[str]) -> list[WebSocketClientConnection]:
    browsers = []
    for first in range(0, len(rooms), CONCURRENT_HANDSHAKES):
        urls = [f"ws://127.0.0.1:{port}/rooms/{room}" for room in rooms[first : first + CONCURRENT_HANDSHAKES]]
        browsers += await asyncio.gather(*map(websocket_connect, urls))
    return browsers


async def _measure(node: NodeProcess, sockets: int, topics: int, rounds: int) -> None:
    async def report(state: str) -> None:
        watchers = await _settled_watchers(node)
        print(f"{topics:>7}  {state:<24}{watchers:>9}{_rss_mib(pid):>18.1f}{_rss_mib(node.pid):>13.1f}", flush=True)

    port = free_port()
    with _application(node, port) as pid:
        async with Client(node.endpoint, timeout=60) as kv:
            await eventually(lambda: kv.range("services/chat/", prefix=True))
            await report("idle")
            for number in range(1, rounds + 1):
                rooms = [f"r{number}_{socket % topics}" for socket in range(sockets)]
                browsers = await _open(port, rooms)
                await report(f"round {number}: open")
                for room in set(rooms):
                    await Topic(kv, f"room.{room}").publish({"text": "hello"})
                for browser in browsers:
                    assert "hello" in str(await browser.read_message())
                await report(f"round {number}: delivered")
                for browser in browsers:
                    browser.close()
                await report(f"round {number}: closed")


def main() -> None:
    """Print a line for each state, with one topic and with a topic for each socket."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.websockets", description=__doc__)
    parser.add_argument("--sockets", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=4)
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    print(f"{'topics':>7}  {'state':<24}{'watchers':>9}{'application, MiB':>18}{'member, MiB':>13}")
    for topics in (1, options.sockets):
        with NodeProcess() as node:
            asyncio.run(_measure(node, options.sockets, topics, options.rounds))


if __name__ == "__main__":
    main()
