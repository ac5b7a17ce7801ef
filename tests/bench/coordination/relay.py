"""A TCP relay that adds the delay of a local network, and a probe that measures that delay.

The relay has a process of its own, so that it does not compete for a client's interpreter lock. It waits with
``select``, whose timeout is in microseconds, because asyncio and epoll round a timeout up to a whole millisecond.
"""

from __future__ import annotations

import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress
from statistics import median

from tests.support.processes import ServerProcess

HOST = "127.0.0.1"
ROUND_TRIP_SECONDS = 0.002
"""What the relay adds to each round trip, half of it in each direction."""

CHUNK_BYTES = 65536
PROBES = 200
READY = "The relay is listening."


class Relay:
    """Forwards each connection to a port, and holds every chunk for half of a round trip.

    Chunks wait concurrently, so a client gains from pipelining as it does on a network. Writes block, which suits only
    loads whose unread data fits into the sockets' buffers.
    """

    def __init__(self, listener: socket.socket, target_port: int) -> None:
        self._listener = listener
        self._target_port = target_port
        self._destinations: dict[socket.socket, socket.socket] = {}
        self._in_flight: deque[tuple[float, socket.socket, bytes]] = deque()

    def step(self) -> None:
        """Wait until something arrives or a chunk is due, and handle it."""
        timeout = max(0, self._in_flight[0][0] - time.monotonic()) if self._in_flight else None
        readable, _, _ = select.select([self._listener, *self._destinations], [], [], timeout)
        due = time.monotonic() + ROUND_TRIP_SECONDS / 2
        for source in readable:
            if source is self._listener:
                self._accept()
            else:
                self._receive(source, due)
        while self._in_flight and self._in_flight[0][0] <= time.monotonic():
            _, destination, chunk = self._in_flight.popleft()
            self._deliver(destination, chunk)

    def _accept(self) -> None:
        client, _ = self._listener.accept()
        server = socket.create_connection((HOST, self._target_port))
        for side in (client, server):
            side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._destinations |= {client: server, server: client}

    def _receive(self, source: socket.socket, due: float) -> None:
        try:
            chunk = source.recv(CHUNK_BYTES)
        except ConnectionError:
            # A reset is expected, because every run ends by killing its client.
            chunk = b""
        self._in_flight.append((due, self._destinations[source], chunk))
        if not chunk:
            del self._destinations[source]
            source.close()

    def _deliver(self, destination: socket.socket, chunk: bytes) -> None:
        if destination not in self._destinations:
            return
        if chunk:
            # The error can be ignored, because the next read from this socket fails too and closes the connection.
            with suppress(ConnectionError):
                destination.sendall(chunk)
        else:
            del self._destinations[destination]
            destination.close()


class RelayProcess(ServerProcess):
    """A relay in front of a port of this machine."""

    def __init__(self, target_port: int) -> None:
        super().__init__(args=[str(target_port)])

    def command(self) -> list[str]:
        """Return the command line."""
        return [sys.executable, "-m", __name__, str(self.port), *self.args]

    def _healthy(self) -> bool:
        return READY in self.log_tail()


def probe() -> dict[str, float]:
    """Return the median round trip of one byte in seconds, without and with a relay."""
    with socket.create_server((HOST, 0)) as listener:
        port = listener.getsockname()[1]
        with RelayProcess(port) as relay:
            return {"on loopback": _round_trip(port, listener), "through the relay": _round_trip(relay.port, listener)}


def _round_trip(port: int, listener: socket.socket) -> float:
    samples = []
    with socket.create_connection((HOST, port)) as client, listener.accept()[0] as server:
        for _ in range(PROBES):
            began = time.monotonic()
            client.sendall(b"x")
            server.sendall(server.recv(1))
            client.recv(1)
            samples.append(time.monotonic() - began)
    return median(samples)


def main(port: int, target_port: int) -> None:
    """Forward connections until the process is ended."""
    relay = Relay(socket.create_server((HOST, port)), target_port)
    print(READY, flush=True)
    while True:
        relay.step()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
