"""A fault-injecting network between members: a proxy in front of each member's peer port.

Each connection starts with an HTTP request that names the sender, so every *path* (from one member to another) can be
cut, delayed or throttled independently. A cut path neither discards data nor closes connections: traffic stalls, as
with packet loss, and new connections hang. A member's messages use its outgoing path; only the responses to its
requests return on the same connection.

With TLS, the proxy terminates connections using a member's certificate.
"""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from os import PathLike
from types import TracebackType
from typing import Self, TypeVar

from recipes._runtime.arguments import in_seconds
from recipes.testing.proxy import close_server

T = TypeVar("T")

_FROM = re.compile(rb"\r\nX-Server-From: ([0-9a-f]+)\r\n", re.IGNORECASE)
_READ_BYTES = 65_536


@dataclass(slots=True)
class Path:
    """The state of the link from one member to another."""

    is_open: asyncio.Event = field(default_factory=asyncio.Event)
    delay_seconds: float = 0.0
    bytes_per_second: float = 0.0
    """0 means unlimited."""

    def __post_init__(self) -> None:
        self.is_open.set()


@asynccontextmanager
async def _connection(writer: asyncio.StreamWriter) -> AsyncIterator[None]:
    """Close a connection on exit and wait for it. Abort it on cancellation, as a TLS shutdown waits for the peer."""
    try:
        # These errors mean that a member has disconnected.
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            yield
        if not writer.is_closing():
            writer.close()
        with suppress(OSError):
            await writer.wait_closed()
    except BaseException:
        writer.transport.abort()
        raise


class Network:
    """The paths between members. A context manager that runs its event loop in a thread."""

    def __init__(self) -> None:
        self._accepts: ssl.SSLContext | None = None
        self._connects: ssl.SSLContext | None = None
        # Use a selector loop, because Windows' default loop leaks sockets that were reset.
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="network", daemon=True)
        self._paths: dict[tuple[int, int], Path] = {}
        self._servers: list[asyncio.Server] = []
        # This set keeps the tasks alive, because the loop holds only weak references to them.
        self._tasks: set[asyncio.Task[None]] = set()
        self._listeners: dict[int, socket.socket] = {}
        self.bytes_carried = 0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._do(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _do(self, work: Coroutine[object, object, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _close(self) -> None:
        for server in self._servers:
            await close_server(server)
        for listener in self._listeners.values():
            listener.close()
        # Cancel all tasks of the loop, and not only `_tasks`, to include the TLS handshakes in progress.
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            # Let new tasks start first, because a task that is cancelled before it starts would not close its socket.
            await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    # Setting up the network and injecting faults

    def speak_tls(self, cert: PathLike[str], key: PathLike[str], authority: PathLike[str]) -> None:
        """Enable TLS, using a member's certificate files. Call this before :meth:`add`."""
        self._accepts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._connects = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for context in (self._accepts, self._connects):
            context.load_cert_chain(cert, key)
            context.load_verify_locations(authority)
            context.verify_mode = ssl.CERT_REQUIRED

    def open_port(self) -> int:
        """Reserve a port before the member's ID is known. Connections are not accepted until :meth:`add`."""
        listener = socket.create_server(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        self._listeners[port] = listener
        return port

    def add(self, member_id: int, port: int, behind_port: int) -> None:
        """Start proxying to a member.

        Args:
            member_id: The member's ID.
            port: The advertised peer port: a free port, or one from :meth:`open_port`.
            behind_port: The port on which the member listens.
        """

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            async with _connection(writer):
                await self._forward(member_id, behind_port, reader, writer)

        def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = self._loop.create_task(serve(reader, writer))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        async def listen() -> None:
            listener = self._listeners.pop(port, None) or socket.create_server(("127.0.0.1", port))
            self._servers.append(await asyncio.start_server(accepted, sock=listener, ssl=self._accepts))

        self._do(listen())

    def cut(self, *paths: tuple[int, int]) -> None:
        """Block traffic on paths, each given as (from, to)."""
        self._change(paths, lambda path: path.is_open.clear())

    def isolate(self, member_id: int, others: list[int]) -> None:
        """Block traffic between a member and the others in both directions."""
        self.cut(*((member_id, other) for other in others), *((other, member_id) for other in others))

    def slow(
        self, *paths: tuple[int, int], delay_seconds: float | timedelta = 0.0, bytes_per_second: float = 0.0
    ) -> None:
        """Add latency and a bandwidth limit to paths."""

        def change(path: Path) -> None:
            path.delay_seconds = in_seconds(delay_seconds)
            path.bytes_per_second = bytes_per_second

        self._change(paths, change)

    def heal(self) -> None:
        """Remove all cuts, delays and bandwidth limits."""

        def change(path: Path) -> None:
            path.delay_seconds = path.bytes_per_second = 0.0
            path.is_open.set()

        self._change(tuple(self._paths), change)

    def _change(self, paths: tuple[tuple[int, int], ...], change: Callable[[Path], None]) -> None:
        async def run() -> None:
            for path in paths:
                change(self._path(*path))

        self._do(run())

    # Forwarding the traffic between members

    def _path(self, from_id: int, to_id: int) -> Path:
        return self._paths.setdefault((from_id, to_id), Path())

    async def _forward(
        self, to_id: int, behind_port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        caller = _FROM.search(head)
        path = self._path(int(caller[1], 16), to_id) if caller is not None else Path()
        await path.is_open.wait()
        behind_reader, behind_writer = await asyncio.open_connection("127.0.0.1", behind_port, ssl=self._connects)
        async with _connection(behind_writer):
            behind_writer.write(head)
            pumps = [
                asyncio.create_task(self._pump(path, reader, behind_writer)),
                asyncio.create_task(self._pump(path, behind_reader, writer)),
            ]
            try:
                await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for pump in pumps:
                    pump.cancel()
                await asyncio.gather(*pumps, return_exceptions=True)
            if not writer.is_closing():
                # Close the caller's side now, because the target member may be paused and slow to close its side.
                writer.close()

    async def _pump(self, path: Path, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one direction of a connection. Delayed data is pipelined, so latency does not block reading."""
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(maxsize=1024)
        loop = asyncio.get_running_loop()

        async def deliver() -> None:
            while True:
                due, data = await in_flight.get()
                await asyncio.sleep(due - loop.time())
                await path.is_open.wait()
                writer.write(data)
                self.bytes_carried += len(data)
                await writer.drain()
                if not data:
                    return

        delivery = asyncio.create_task(deliver())
        try:
            while data := await reader.read(_READ_BYTES):
                if path.bytes_per_second:
                    await asyncio.sleep(len(data) / path.bytes_per_second)
                await in_flight.put((loop.time() + path.delay_seconds, data))
            await in_flight.put((loop.time() + path.delay_seconds, b""))
            await delivery
        finally:
            delivery.cancel()
