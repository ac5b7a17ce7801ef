"""The connections of a channel, one an endpoint at most, and the choice between them.

One connection carries everything until it is left; then the most promising endpoint is next: one that has not failed
lately, else the one that failed longest ago. The time for which one is avoided doubles with each failure. A connection
that was left stays open for the calls under way on it, and is used again when its endpoint is chosen again, unless it
fell silent.

Connecting: the endpoints are tried in that order, each a moment after the one before or as soon as that one failed, and
the first to answer is taken. So an endpoint that refuses costs nothing, and one that swallows everything a quarter of a
second. Which endpoint is the first of all is drawn by chance: clients spread over the members.

What must not live here: calls, their deadlines and repetition (``channel``).
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from kvserver.wire.client import GrpcConnection, GrpcError
from recipes.client.endpoints import Endpoint
from recipes.client.forking import disown, keep
from recipes.client.settings import ChannelConfig, SocketFile
from recipes.client.tls import offer_http2, why_refused
from recipes.errors import UnavailableError

logger = logging.getLogger("recipes.client.pool")

STAGGER_SECONDS = 0.25
"""How long an endpoint may take to answer before the next is tried beside it."""

AVOID_SECONDS_MIN = 0.25
AVOID_SECONDS_MAX = 30.0
"""For how long an endpoint that failed is the last choice; doubles between these."""

FORGIVEN_SECONDS = 60.0
"""After so long without a failure earlier ones no longer count."""

SPARE_SECONDS = 30.0
"""How long a connection that is not in use stays open; longer while calls are under way on it."""

CLOSE_SECONDS_MAX = 2.0
"""How long closing a connection may take before it is dropped."""

PING_SECONDS = 10.0
PING_TIMEOUT_SECONDS = 10.0
PING_TIMEOUT_SECONDS_WITH_OTHERS = 5.0
"""A server that is silent for so long while calls are open is pinged; etcd allows a ping every 5 s. Without an answer
the connection is dropped; sooner where there are other servers to go to."""


class Server:
    """An endpoint, and what is known of it."""

    __slots__ = ("avoid_until", "connection", "endpoint", "failed_at", "failures")

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.connection: GrpcConnection | None = None
        self.failures = 0
        self.failed_at = 0.0
        self.avoid_until = 0.0

    def failed(self, now: float) -> None:
        """Take note of a failure: avoid it for a while. Of many calls that fail together, the first says it all."""
        if now - self.failed_at > FORGIVEN_SECONDS:
            self.failures = 0
        self.failed_at = now
        if now < self.avoid_until:
            return
        self.avoid_until = now + min(AVOID_SECONDS_MAX, AVOID_SECONDS_MIN * (1 << min(self.failures, 16)))
        self.failures += 1

    @property
    def open_connection(self) -> GrpcConnection | None:
        """Its connection if new calls can start on it."""
        connection = self.connection
        return None if connection is None or connection.closed else connection


class Pool:
    """Connections to the endpoints of a configuration; belongs to one loop.

    Args:
        config: Where the servers are.
        rng: Chance for the first endpoint.
        prepare: Awaited with each new connection before it is used; a :class:`GrpcError` or ``OSError`` of it counts
            as a failure of the endpoint, anything else ends the connecting.
    """

    def __init__(
        self, config: ChannelConfig, rng: random.Random, prepare: Callable[[GrpcConnection], Awaitable[None]]
    ) -> None:
        start = rng.randrange(len(config.endpoints))
        self._config = config
        self._prepare = prepare
        self._servers = [Server(endpoint) for endpoint in config.endpoints[start:] + config.endpoints[:start]]
        self._spares: set[GrpcConnection] = set()
        self._closing: set[asyncio.Task[None]] = set()
        self.in_use: Server | None = None

    def order(self, now: float) -> list[Server]:
        """Return the endpoints, the most promising first."""
        return sorted(self._servers, key=lambda server: server.failed_at if server.avoid_until > now else 0.0)

    async def connect(self, avoiding: GrpcConnection | None = None) -> GrpcConnection:
        """Return a connection to the most promising endpoint that answers, and have it be the one in use.

        Args:
            avoiding: Not this connection; then the one in use stays that.

        Raises:
            UnavailableError: every endpoint failed.
        """
        now = time.monotonic()
        candidates = [server for server in self.order(now) if avoiding is None or server.connection is not avoiding]
        for server in candidates:
            if server.avoid_until <= now and server.open_connection is not None:
                break
        else:
            server = await self._dial(candidates)
        connection = server.connection
        assert connection is not None
        if avoiding is None:
            self.in_use = server
        elif server is not self.in_use:
            self._spare(connection)
        return connection

    async def _dial(self, candidates: Sequence[Server]) -> Server:
        waiting = deque(candidates)
        dialing: dict[asyncio.Task[None], Server] = {}
        reasons = []
        hint = "; is one running there?"
        loop = asyncio.get_running_loop()
        try:
            while waiting or dialing:
                if waiting:
                    server = waiting.popleft()
                    dialing[loop.create_task(self._open(server))] = server
                patience = STAGGER_SECONDS if waiting else None
                done, _ = await asyncio.wait(dialing, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    server = dialing.pop(task)
                    error = task.exception()
                    if error is None:
                        return server
                    if not isinstance(error, TimeoutError | OSError | GrpcError):
                        raise error
                    server.failed(time.monotonic())
                    reasons.append(f"{server.endpoint} ({_reason(error, server.endpoint)})")
                    if isinstance(error.__cause__, ssl.SSLError):
                        hint = ""
        finally:
            if dialing:
                for task in dialing:
                    task.cancel()
                await asyncio.wait(dialing)
                for task, server in dialing.items():
                    if not task.cancelled() and task.exception() is None and server.connection is not None:
                        self._spare(server.connection)
        raise UnavailableError(f"no server reached: {', '.join(reasons) or 'no other endpoint'}{hint}")

    async def _open(self, server: Server) -> None:
        """Connect to one endpoint, unless a usable connection to it is there."""
        if server.open_connection is not None:
            return
        config, endpoint = self._config, server.endpoint
        ping_seconds, ping_timeout_seconds = config.keepalive or (
            PING_SECONDS,
            PING_TIMEOUT_SECONDS if len(self._servers) == 1 else PING_TIMEOUT_SECONDS_WITH_OTHERS,
        )
        context = config.tls_for(endpoint)
        try:
            connection = await GrpcConnection.connect(
                endpoint.host,
                endpoint.port,
                socket_file=endpoint.path if isinstance(endpoint, SocketFile) else "",
                ssl=context,
                server_name=config.server_name,
                timeout_seconds=config.dial_timeout_seconds,
                keepalive_seconds=ping_seconds,
                keepalive_timeout_seconds=ping_timeout_seconds,
            )
        except GrpcError as error:
            if context is not None and not isinstance(error.__cause__, ConnectionRefusedError):
                offer_http2(context)  # a program may share its context with a library that sets another protocol
            raise
        try:
            await self._prepare(connection)
        except BaseException:
            await _close_quietly(connection)
            raise
        if server.connection is not None:
            self._spare(server.connection)  # one that the server no longer takes calls on; some may be under way
        server.connection = connection

    def leave(self, connection: GrpcConnection, *, silent: bool) -> None:
        """Stop using a connection on which something failed, and avoid its endpoint for a while.

        Args:
            connection: The connection.
            silent: Nothing comes from it any more. Then it is not used again: a new one to the same endpoint may work.
        """
        now = time.monotonic()
        for server in self._servers:
            if server.connection is not connection:
                continue
            server.failed(now)
            if silent:
                server.connection = None
            if self.in_use is server:
                self.in_use = None
                self._spare(connection)

    def _spare(self, connection: GrpcConnection) -> None:
        """Keep a connection that is not in use until the calls under way on it have ended."""
        self._spares.add(connection)
        asyncio.get_running_loop().call_later(SPARE_SECONDS, self._retire, connection)

    def _retire(self, connection: GrpcConnection) -> None:
        if connection not in self._spares:
            return
        if self.in_use is not None and self.in_use.connection is connection:
            self._spares.discard(connection)
            return
        if connection.stream_count:
            self._spare(connection)
            return
        self._spares.discard(connection)
        for server in self._servers:
            if server.connection is connection:
                server.connection = None
        task = asyncio.get_running_loop().create_task(_close_quietly(connection))
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    def take_all(self) -> set[GrpcConnection]:
        """Return every connection, and know none any more."""
        connections = self._spares | {server.connection for server in self._servers if server.connection is not None}
        self._spares = set()
        for server in self._servers:
            server.connection = None
        self.in_use = None
        return connections

    async def close(self) -> None:
        """Close every connection; calls under way fail."""
        for connection in self.take_all():
            await _close_quietly(connection)
        if self._closing:
            await asyncio.wait(self._closing)

    def abandon(self) -> None:
        """Forget the connections without touching them: they belong to the parent of this process."""
        for connection in self.take_all():
            keep(connection)
            disown(connection._transport)


async def _close_quietly(connection: GrpcConnection) -> None:
    try:
        await asyncio.wait_for(connection.close(), CLOSE_SECONDS_MAX)
    except (TimeoutError, OSError, GrpcError):
        connection.abort()


def _reason(error: BaseException, endpoint: Endpoint) -> str:
    if isinstance(error.__cause__, ssl.SSLError):
        return why_refused(error.__cause__, "Tls(ca=...), --cacert or ETCDCTL_CACERT")
    if isinstance(error, GrpcError):
        return error.message.removeprefix(f"connecting to {endpoint.host}:{endpoint.port}: ")
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error) or type(error).__name__
