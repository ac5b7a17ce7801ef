"""An HTTP server whose status depends on the ``Host`` header."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


@asynccontextmanager
async def virtual_hosts(tls: ssl.SSLContext | None = None, **statuses: int) -> AsyncIterator[tuple[str, list[str]]]:
    """Serve one status for the host ``web``, and one for the ``address``; 0 closes the connection.

    Yields:
        The address, and the hosts that were requested.
    """
    hosts = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        hosts.append("web" if b"Host: web\r\n" in await reader.readuntil(b"\r\n\r\n") else "address")
        if status := statuses[hosts[-1]]:
            writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % status)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", ssl=tls) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", hosts
