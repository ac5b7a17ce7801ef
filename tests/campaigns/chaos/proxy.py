"""A TCP proxy between workers and members that drops responses and delivers requests late."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Self

from recipes.testing.proxy import close_server

CHUNK_BYTES = 65_536
DROPPED, LATE = "dropped response", "late request"

SLOW = "slow-packet"
SLOW_SECONDS = 0.05

LINGER_SECONDS = 1.0
"""The connection stays open this long after a late request, because etcd cancels the requests of a closed one."""


@dataclass(frozen=True, slots=True)
class Fault:
    """What happens to the next request that contains ``pattern``.

    :data:`DROPPED` delivers the request, discards all responses, and breaks the connection after ``seconds``.
    :data:`LATE` breaks the connection first and delivers the request after ``seconds``, so usually after its retry.
    """

    kind: str
    pattern: bytes
    seconds: float


class Proxy:
    """One port for each member, as an async context manager.

    A request that contains :data:`SLOW` holds up its connection briefly, like a retransmitted packet.

    Like nginx, the proxy does not forward a half-close: it hangs up on a client that stops sending, and still delivers
    what that client has sent.

    Attributes:
        endpoints: Where workers connect.
        armed: The faults that wait for a matching request, by pattern.
        injected: How many faults of each kind hit a request.
        dropped: How many responses were dropped, by pattern.
        in_progress: How many faults are not over yet.
    """

    def __init__(self, targets: list[str]) -> None:
        self._targets = targets
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self.endpoints = ""
        self.armed: dict[bytes, Fault] = {}
        self.injected: Counter[str] = Counter()
        self.dropped: Counter[bytes] = Counter()
        self.in_progress = 0

    async def __aenter__(self) -> Self:
        for target in self._targets:
            self._servers.append(await asyncio.start_server(partial(self._accept, target), "127.0.0.1", 0))
        self.endpoints = ",".join(f"127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in self._servers)
        return self

    async def __aexit__(self, *_: object) -> None:
        for server in self._servers:
            await close_server(server)
        # Let new tasks start first, because a task that is cancelled before it starts would not close its socket.
        await asyncio.sleep(0)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(target, reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, target: str, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        host, _, port = target.rpartition(":")
        try:
            # Connection errors are expected, because the campaign kills workers and members.
            with suppress(OSError):
                responses, server = await asyncio.open_connection(host, int(port))
                responding = asyncio.create_task(_forward(responses, client))
                packets: asyncio.Queue[bytes] = asyncio.Queue()
                delivering = asyncio.create_task(self._deliver(packets, server))
                try:
                    while data := await requests.read(CHUNK_BYTES):
                        if (pattern := next((one for one in self.armed if one in data), None)) is not None:
                            # Disarm the fault before the next `await`, because another connection may match the same
                            # pattern.
                            fault = self.armed.pop(pattern)
                            responding.cancel()
                            packets.put_nowait(b"")
                            await delivering
                            await self._inject(fault, data, client, server)
                            return
                        packets.put_nowait(data)
                    responding.cancel()
                    client.transport.abort()
                    packets.put_nowait(b"")
                    await delivering
                    await asyncio.sleep(LINGER_SECONDS)
                finally:
                    delivering.cancel()
                    responding.cancel()
                    server.close()
        finally:
            client.transport.abort()

    async def _deliver(self, packets: asyncio.Queue[bytes], server: asyncio.StreamWriter) -> None:
        """Send a client's packets in order, up to an empty one."""
        while data := await packets.get():
            if SLOW.encode() in data:
                await asyncio.sleep(SLOW_SECONDS)
            server.write(data)

    async def _inject(
        self, fault: Fault, request: bytes, client: asyncio.StreamWriter, server: asyncio.StreamWriter
    ) -> None:
        self.injected[fault.kind] += 1
        self.dropped[fault.pattern] += fault.kind == DROPPED
        self.in_progress += 1
        try:
            if fault.kind == LATE:
                client.transport.abort()
                await asyncio.sleep(fault.seconds)
            server.write(request)
            await asyncio.sleep(LINGER_SECONDS if fault.kind == LATE else fault.seconds)
        finally:
            self.in_progress -= 1


async def _forward(responses: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await responses.read(CHUNK_BYTES):
            client.write(data)
    client.close()
