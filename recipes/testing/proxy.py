"""A fault-injecting TCP proxy to place between a client and a server."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import ExitStack, suppress
from types import TracebackType

from kvserver.system.host_port import split_host_port
from recipes.integrations._outbox.temporary_stores import is_temporary, temporary_store

CHUNK_BYTES = 65536


class FaultProxy:
    """A TCP proxy that can drop, reject or stall connections.

    Args:
        target: The server's address, as ``host:port``.

    ::

        async with FaultProxy(node.endpoint) as proxy, Client(proxy.endpoint) as kv:
            proxy.cut()
    """

    def __init__(self, target: str) -> None:
        host, port = split_host_port(target)
        self._target = (host, int(port))
        self._server: asyncio.Server | None = None
        self._pairs: set[tuple[asyncio.StreamWriter, asyncio.StreamWriter]] = set()
        # These are the clients whose connection to the server is still being opened.
        self._arriving: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._listing = ExitStack()
        self._open = True
        self._upstream = asyncio.Event()
        self._downstream = asyncio.Event()
        self._upstream.set()
        self._downstream.set()
        self.connections = 0

    @property
    def endpoint(self) -> str:
        """The address for clients to connect to, as ``host:port``."""
        assert self._server is not None, "enter the proxy first"
        host, port = self._server.sockets[0].getsockname()[:2]
        return f"{host}:{port}"

    def cut(self) -> None:
        """Drop all connections and reject new ones until :meth:`restore`."""
        self._open = False
        self.drop()

    def drop(self) -> None:
        """Drop all connections, but keep accepting new ones."""
        for writers in (self._arriving, *self._pairs):
            for writer in writers:
                writer.transport.abort()

    def redirect(self, target: str) -> None:
        """Drop all connections and forward new ones to another server, as if the store had been replaced."""
        host, port = split_host_port(target)
        self._target = (host, int(port))
        self.drop()

    def restore(self) -> None:
        """Accept connections and forward everything again."""
        self._open = True
        self._upstream.set()
        self._downstream.set()

    def hold_answers(self) -> None:
        """Forward requests but hold back responses until :meth:`restore`."""
        self._downstream.clear()

    def hold_requests(self) -> None:
        """Hold back requests but forward responses until :meth:`restore`."""
        self._upstream.clear()

    def freeze(self) -> None:
        """Stall traffic in both directions, keeping connections open, until :meth:`restore`."""
        self._upstream.clear()
        self._downstream.clear()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._open:
            writer.transport.abort()
            return
        self.connections += 1
        self._arriving.add(writer)
        self._start(self._connect(reader, writer))

    def _start(self, work: Coroutine[object, object, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            server_reader, server_writer = await asyncio.open_connection(*self._target)
        except OSError:
            writer.transport.abort()
            return
        finally:
            self._arriving.discard(writer)
        pair = (writer, server_writer)
        self._pairs.add(pair)
        self._start(self._pump(reader, server_writer, self._upstream, pair))
        self._start(self._pump(server_reader, writer, self._downstream, pair))

    async def _pump(
        self,
        source: asyncio.StreamReader,
        sink: asyncio.StreamWriter,
        gate: asyncio.Event,
        pair: tuple[asyncio.StreamWriter, asyncio.StreamWriter],
    ) -> None:
        try:
            while data := await source.read(CHUNK_BYTES):
                await gate.wait()
                sink.write(data)
                await sink.drain()
        except OSError:
            pass
        finally:
            self._pairs.discard(pair)
            for writer in pair:
                writer.close()

    async def __aenter__(self) -> FaultProxy:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        if is_temporary(self._target[1]):
            self._listing.enter_context(temporary_store(self.endpoint))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._listing.close()
        self.cut()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        if self._server is not None:
            await close_server(self._server)
        if tasks:
            await asyncio.wait(tasks)


async def close_server(server: asyncio.Server) -> None:
    """Close a server. Its own ``close()`` leaks a connection that was accepted in the last loop iteration."""
    # Windows' default loop has no `remove_reader`, because it accepts connections in another way.
    with suppress(NotImplementedError):
        for listener in server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
    try:
        # Yield once, so that a connection that was just accepted gets its transport before the server closes.
        await asyncio.sleep(0)
    finally:
        server.close()
