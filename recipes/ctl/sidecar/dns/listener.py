"""DNS over UDP and TCP (RFC 7766) on one port."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager

from recipes._runtime.loggers import get_logger

logger = get_logger(__name__)

CONNECTIONS_MAX = 256
"""Maximum TCP connections from DNS clients. At the limit, the oldest is closed."""

IDLE_SECONDS_MAX = 10.0
"""Timeout for a DNS client to send its next TCP query and read the response."""

QUERY_BATCH_MAX = 64
"""Maximum UDP DNS queries per event loop iteration. An iteration costs more than a response."""

_QUERY_BYTES = 4096

Respond = Callable[[bytes, bool], bytes | None]
"""Takes a message and whether it arrived over TCP, and returns the response."""


@asynccontextmanager
async def listening(host: str, port: int, respond: Respond) -> AsyncIterator[str]:
    """Serve on an address for the duration of the block. Yields the bound address, with the actual port.

    Raises:
        OSError: The address cannot be bound.
    """
    udp, tcp = _bind(host, port)
    streams = _DnsStreams(respond)
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: _DnsDatagrams(udp, respond), sock=udp)
    server = await asyncio.start_server(streams.accept, sock=tcp)
    try:
        yield f"{f'[{host}]' if ':' in host else host}:{udp.getsockname()[1]}"
    finally:
        transport.close()
        server.close()
        await streams.close()


def _bind(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Return a UDP and a TCP socket with the same port."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    while True:
        with ExitStack() as sockets:
            udp = sockets.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            if family == socket.AF_INET6:
                udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            udp.bind((host, port))
            try:
                tcp = socket.create_server(udp.getsockname(), family=family)
            except OSError as error:
                if port or error.errno != errno.EADDRINUSE:
                    raise
            else:
                sockets.pop_all()
                return udp, tcp


class _DnsDatagrams(asyncio.DatagramProtocol):
    """Handles the query from the event loop, then drains queued ones. This is a hot path."""

    def __init__(self, udp: socket.socket, respond: Respond) -> None:
        self._udp = udp
        self._respond = respond

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        udp = self._udp
        respond = self._respond
        try:
            for left in reversed(range(QUERY_BATCH_MAX)):
                if answer := respond(data, False):
                    udp.sendto(answer, addr)
                if left:
                    data, addr = udp.recvfrom(_QUERY_BYTES)
        except BlockingIOError:
            # Either no more queries are waiting, or the send buffer is full and the client will retry.
            return
        except OSError as error:
            logger.debug("failed to send a DNS response: %r", error)


class _DnsStreams:
    """The TCP connections, oldest first."""

    def __init__(self, respond: Respond) -> None:
        self._respond = respond
        self._tasks: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connected = [other for other in self._tasks if not other.is_closing()]
        if len(connected) >= CONNECTIONS_MAX:
            connected[0].transport.abort()
        self._tasks[writer] = asyncio.create_task(self._serve(reader, writer))

    async def close(self) -> None:
        for writer in self._tasks:
            writer.transport.abort()
        await asyncio.gather(*self._tasks.values())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # With a limit of 0, drain() waits until everything has been sent.
        writer.transport.set_write_buffer_limits(0)
        try:
            while True:
                async with asyncio.timeout(IDLE_SECONDS_MAX):
                    size = int.from_bytes(await reader.readexactly(2))
                    answer = self._respond(await reader.readexactly(size), True)
                    if answer is None:
                        return
                    writer.write(len(answer).to_bytes(2) + answer)
                    await writer.drain()
                # Yield to other clients between pipelined queries.
                await asyncio.sleep(0)
        except (OSError, asyncio.IncompleteReadError) as error:
            logger.debug("DNS connection closed: %r", error)
        finally:
            writer.transport.abort()
            del self._tasks[writer]
