"""A network between members that tests can break: a proxy in front of every member's peer port.

A connection begins with an HTTP request that says which member opens it, so each *path* (from one member to another)
can be treated on its own: cut, slowed down, throttled. A path that is cut swallows nothing and closes nothing: bytes
just do not move, as when packets are lost, and new connections hang. What one member sends the other goes over the path
from the first to the second; only the answers to its questions come back over the same connection.

Between members that speak TLS it stands as one of them: it has a member's certificate, and decrypts what it carries.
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

from recipes._base.arguments import in_seconds

T = TypeVar("T")

_FROM = re.compile(rb"\r\nX-Server-From: ([0-9a-f]+)\r\n", re.IGNORECASE)
_READ_BYTES = 65_536


@dataclass(slots=True)
class Path:
    """How bytes get from one member to another."""

    is_open: asyncio.Event = field(default_factory=asyncio.Event)
    delay_seconds: float = 0.0
    bytes_per_second: float = 0.0
    """0: as fast as it goes."""

    def __post_init__(self) -> None:
        self.is_open.set()


@asynccontextmanager
async def _connection(writer: asyncio.StreamWriter) -> AsyncIterator[None]:
    """Close a connection after the body, and wait for that; cut it when cancelled: TLS waits for the other end."""
    try:
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):  # a member went away
            yield
        if not writer.is_closing():
            writer.close()
        with suppress(OSError):
            await writer.wait_closed()
    except BaseException:
        writer.transport.abort()
        raise


class Network:
    """The paths between some members; a context manager that runs its loop in a thread."""

    def __init__(self) -> None:
        self._accepts: ssl.SSLContext | None = None
        self._connects: ssl.SSLContext | None = None
        self._loop = asyncio.SelectorEventLoop()  # the default loop of Windows leaks sockets that were reset
        self._thread = threading.Thread(target=self._loop.run_forever, name="network", daemon=True)
        self._paths: dict[tuple[int, int], Path] = {}
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()  # the loop refers to them only weakly
        self._doors: dict[int, socket.socket] = {}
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
            server.close()
        for door in self._doors.values():
            door.close()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:  # handshakes too
            await asyncio.sleep(0)  # a task that has not begun would not close its socket
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    # -- what tests do --------------------------------------------------------------------------------------------

    def speak_tls(self, cert: PathLike[str], key: PathLike[str], authority: PathLike[str]) -> None:
        """Speak TLS, with the files of a member; to be called before :meth:`add`."""
        self._accepts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._connects = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for context in (self._accepts, self._connects):
            context.load_cert_chain(cert, key)
            context.load_verify_locations(authority)
            context.verify_mode = ssl.CERT_REQUIRED

    def open_port(self) -> int:
        """Take a port for a member, before its id is known: nothing is accepted until :meth:`add` names it."""
        door = socket.create_server(("127.0.0.1", 0))
        port: int = door.getsockname()[1]
        self._doors[port] = door
        return port

    def add(self, member_id: int, port: int, behind_port: int) -> None:
        """Stand in front of a member.

        Args:
            member_id: whose connections come in here.
            port: where the others look for it: a free one, or one of :meth:`open_port`.
            behind_port: where it listens.
        """

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            async with _connection(writer):
                await self._carry(member_id, behind_port, reader, writer)

        def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = self._loop.create_task(serve(reader, writer))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        async def listen() -> None:
            door = self._doors.pop(port, None) or socket.create_server(("127.0.0.1", port))
            self._servers.append(await asyncio.start_server(accepted, sock=door, ssl=self._accepts))

        self._do(listen())

    def cut(self, *paths: tuple[int, int]) -> None:
        """Let nothing through on some paths, each (from, to)."""
        self._change(paths, lambda path: path.is_open.clear())

    def isolate(self, member_id: int, others: list[int]) -> None:
        """Cut a member off from the others, both ways."""
        self.cut(*((member_id, other) for other in others), *((other, member_id) for other in others))

    def slow(
        self, *paths: tuple[int, int], delay_seconds: float | timedelta = 0.0, bytes_per_second: float = 0.0
    ) -> None:
        """Delay and throttle what goes over some paths."""

        def change(path: Path) -> None:
            path.delay_seconds = in_seconds(delay_seconds)
            path.bytes_per_second = bytes_per_second

        self._change(paths, change)

    def heal(self) -> None:
        """Let everything through again, at full speed."""

        def change(path: Path) -> None:
            path.delay_seconds = path.bytes_per_second = 0.0
            path.is_open.set()

        self._change(tuple(self._paths), change)

    def _change(self, paths: tuple[tuple[int, int], ...], change: Callable[[Path], None]) -> None:
        async def run() -> None:
            for path in paths:
                change(self._path(*path))

        self._do(run())

    # -- carrying -------------------------------------------------------------------------------------------------

    def _path(self, from_id: int, to_id: int) -> Path:
        return self._paths.setdefault((from_id, to_id), Path())

    async def _carry(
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
                writer.close()  # now: the member behind may be paused, and take long to say goodbye

    async def _pump(self, path: Path, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Carry one direction of a connection; what is delayed is under way, not waited for."""
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(maxsize=1024)
        loop = asyncio.get_running_loop()

        async def deliver() -> None:
            while True:
                due, data = await under_way.get()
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
                await under_way.put((loop.time() + path.delay_seconds, data))
            await under_way.put((loop.time() + path.delay_seconds, b""))
            await delivery
        finally:
            delivery.cancel()
