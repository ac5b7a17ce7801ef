"""``python -m tests.bench.closed_streams``: a member's memory before and after many streams that end at random moments.

Each stream has its own connection, on one of the four transports, and its client reads nothing. The client leaves
within 5 ms: it cancels, ends its request, closes or resets. Runs on this checkout and on the last release.
"""

from __future__ import annotations

import argparse
import asyncio
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from random import Random
from struct import pack

from kvserver.proto import election_pb2
from kvserver.proto import rpc_pb2 as pb
from recipes import Client
from tests.bench.in_flight import MeasuredNode
from tests.compatibility.released import checkout
from tests.kvserver.web.transports import Grpc, Http1, Http2, WebSocket

BUDGET_MIB = 128
CLIENTS = 16
WARM_UP_STREAMS = 1000
LEASE = 7
VALUE_BYTES = 20_000

_WATCH = pb.WatchRequest(create_request={"key": b"name/leader", "start_revision": 1})
_CALLS = [
    ("watch", "/etcdserverpb.Watch/Watch", _WATCH),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=LEASE)),
    ("election/observe", "/v3electionpb.Election/Observe", election_pb2.LeaderRequest(name=b"name")),
]


async def _open_and_end(port: int, numbers: Iterator[int]) -> None:
    loop = asyncio.get_running_loop()
    for number in numbers:
        rng = Random(number)
        transport = (Grpc, Http1, Http2, WebSocket)[number % 4]()
        route, method, request = rng.choice(_CALLS[:2] if isinstance(transport, WebSocket) else _CALLS)
        with socket.socket() as client, suppress(ConnectionError):
            client.setblocking(False)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", rng.random() < 0.5, 0))
            await loop.sock_connect(client, ("127.0.0.1", port))
            await loop.sock_sendall(
                client, transport.head(route, method, {}) + transport.data(transport.encode(request))
            )
            if rng.random() < 0.9:
                await asyncio.sleep(rng.uniform(0, 0.005))
                await loop.sock_sendall(client, rng.choice((b"", transport.end, transport.cancel)))
        if number % CLIENTS == 0:
            await _wait_for_backlog(port)


async def _wait_for_backlog(port: int) -> None:
    """Make one round trip on a new connection, so that the clients cannot outrun the member."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /version HTTP/1.0\r\n\r\n")
    await reader.read()
    writer.close()


async def _measure(program: Sequence[str], streams: int) -> str:
    with MeasuredNode(program, BUDGET_MIB) as node:
        async with Client(node.endpoint) as kv:
            await kv.grant_lease(3600, lease_id=LEASE)
            await kv.put("name/leader", bytes(VALUE_BYTES))
        figures = [node.memory_mib("VmRSS")]
        for count in (WARM_UP_STREAMS, streams):
            numbers = iter(range(count))
            await asyncio.gather(*(_open_and_end(node.port, numbers) for _ in range(CLIENTS)))
            await _wait_for_backlog(node.port)
            figures.append(node.memory_mib("VmRSS"))
        figures.append(node.memory_mib("VmHWM"))
    return "".join(f"{figure:10.1f}" for figure in figures)


def main() -> None:
    """Print a line for each version."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.closed_streams", description=__doc__)
    parser.add_argument("--streams", type=int, default=50_000)
    parser.add_argument("--only", default="", help="versions whose name contains this text")
    options = parser.parse_args()
    print(f"{'RSS in MiB':<14}{'idle':>10}{'warmed up':>10}{'after':>10}{'peak':>10}")
    programs = {"this checkout": (sys.executable, "-m", "kvserver"), "last release": checkout.server(checkout.LATEST)}
    for name, program in programs.items():
        if options.only in name:
            print(f"{name:<14}{asyncio.run(_measure(program, options.streams))}", flush=True)


if __name__ == "__main__":
    main()
