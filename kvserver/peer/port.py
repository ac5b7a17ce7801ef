"""The peer port, which accepts connections from peers and serves the member list to joining members.

It uses the same listener as the client port. HTTP is handled by Tornado without its web framework, which takes longer
to import than all the rest. Three paths upgrade to the frame protocol (``connection``, ``snapshots``); the other
endpoints are etcd's. A caller that is not a member of this cluster is rejected with a reason, which both sides log.
"""

from __future__ import annotations

import logging
import socket
import weakref
from collections.abc import Callable
from email.utils import formatdate
from http.client import responses as REASONS  # noqa: N812 - a constant table
from typing import NamedTuple

import orjson
from tornado.http1connection import HTTP1Connection, HTTP1ConnectionParameters, HTTP1ServerConnection
from tornado.httputil import (
    HTTPHeaders,
    HTTPMessageDelegate,
    HTTPServerConnectionDelegate,
    RequestStartLine,
    ResponseStartLine,
)
from tornado.iostream import IOStream

from kvserver import limits
from kvserver.peer.codec import PROTOCOL
from kvserver.peer.identity import (
    CLUSTER_HEADER,
    MESSAGES_PATH,
    PROCESS_HEADER,
    SNAPSHOTS_PATH,
    URGENT_PATH,
    Caller,
    Identity,
    RefusedError,
)
from kvserver.security.credentials import Credentials
from kvserver.system.host_port import peer_host
from kvserver.version import version_page
from kvserver.web.listener import Handover, Listener
from kvserver.web.tornado_stream import TornadoStream

log = logging.getLogger(__name__)

_JSON = {"Content-Type": "application/json"}
_TEXT = {"Content-Type": "text/plain; charset=utf-8"}

_UPGRADED = f"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {PROTOCOL}\r\n"


class Pages(NamedTuple):
    """The public endpoints of the peer port.

    Attributes:
        members: returns the member list as JSON.
        health: returns whether this member is healthy, and the reason if it is not.
        cluster_version: returns the cluster version, or an empty string if none is set yet.
    """

    members: Callable[[], bytes]
    health: Callable[[], tuple[bool, str]]
    cluster_version: Callable[[], str]


class PortHandlers(NamedTuple):
    """The handlers of the peer port. Upgrade handlers receive the caller and the upgraded stream."""

    identity: Identity
    is_removed: Callable[[int], bool]
    admit: Callable[[Caller], None]
    """Raises ``RefusedError`` to reject a caller."""
    messages: Callable[[Caller, IOStream], None]
    snapshot: Callable[[Caller, IOStream], None]
    pages: Pages
    urgent: Callable[[Caller, IOStream], None]


class PeerPort:
    """Listens on ``--listen-peer-urls``.

    Args:
        urls: the URLs to listen on.
        credentials: the TLS credentials for encrypted URLs.
        reuse_port: whether to set SO_REUSEPORT.
        join: handles connections from machines with a join token.
    """

    def __init__(
        self, urls: tuple[str, ...], credentials: Credentials, *, reuse_port: bool = False, join: Handover | None = None
    ) -> None:
        self._streams: weakref.WeakSet[IOStream] = weakref.WeakSet()
        self._listener = Listener(
            "listen-peer-urls",
            urls,
            grpc=None,
            http=self._serve,
            join=join,
            credentials=credentials,
            open_connections=self._open_connections,
            connections_max=limits.PEER_CONNECTIONS_MAX,
            reuse_port=reuse_port,
        )
        self._http_server: _HttpServer | None = None

    @property
    def urls(self) -> tuple[str, ...]:
        """The listen URLs, with port 0 replaced by the bound port."""
        return self._listener.urls

    def bind(self) -> None:
        """Bind the ports. Connections wait in the backlog until :meth:`start`.

        Raises:
            ListenError: a URL cannot be bound.
        """
        self._listener.bind()

    def start(self, handlers: PortHandlers) -> None:
        """Start accepting connections."""
        self._http_server = _HttpServer(handlers)
        self._listener.start()

    async def stop(self) -> None:
        """Stop listening and close the HTTP connections. Upgraded connections are not affected."""
        self._listener.close()
        if self._http_server is not None:
            await self._http_server.close()

    def _open_connections(self) -> int:
        return sum(not stream.closed() for stream in self._streams) + self._listener.pending_count

    def _serve(self, sock: socket.socket, peer: str) -> None:
        assert self._http_server is not None
        stream = TornadoStream(sock, max_buffer_size=limits.PEER_BUFFER_BYTES_MAX)
        self._streams.add(stream)
        # Take the host from `peer`, which has an IPv4 address in plain form (not as ::ffff:a.b.c.d) even on a
        # dual-stack port.
        self._http_server.serve(stream, peer_host(peer))


class _HttpServer(HTTPServerConnectionDelegate):
    """The HTTP server for connections that have not been upgraded."""

    def __init__(self, handlers: PortHandlers) -> None:
        self.handlers = handlers
        self._connections: set[HTTP1ServerConnection] = set()
        self._logged: set[str] = set()
        self._parameters = HTTP1ConnectionParameters(
            header_timeout=limits.HTTP_HEAD_SECONDS,
            body_timeout=limits.HTTP_HEAD_SECONDS,
            max_header_size=limits.HTTP_HEAD_BYTES_MAX,
            max_body_size=limits.PEER_PAGE_BYTES_MAX,
        )

    def serve(self, stream: IOStream, address: str) -> None:
        """Serve the requests of a connection from ``address``."""
        connection = HTTP1ServerConnection(stream, self._parameters, address)
        self._connections.add(connection)
        connection.start_serving(self)

    def start_request(self, server_conn: object, request_conn: object) -> HTTPMessageDelegate:
        """Return the delegate for a connection's next request."""
        assert isinstance(request_conn, HTTP1Connection)
        return _Request(self, request_conn)

    def on_close(self, server_conn: object) -> None:
        """Forget a connection that was closed or upgraded."""
        assert isinstance(server_conn, HTTP1ServerConnection)
        self._connections.discard(server_conn)

    async def close(self) -> None:
        while self._connections:
            await next(iter(self._connections)).close()

    def log_once(self, line: str) -> None:
        """Log a rejection only once, because rejected peers retry every few seconds."""
        if len(self._logged) >= limits.PEER_REFUSALS_NOTED:
            self._logged.clear()
        if line not in self._logged:
            self._logged.add(line)
            log.warning("%s", line)


class _Request(HTTPMessageDelegate):
    """One HTTP request. Its body is read and ignored."""

    _start_line: RequestStartLine
    _headers: HTTPHeaders

    def __init__(self, http_server: _HttpServer, connection: HTTP1Connection) -> None:
        self._http_server = http_server
        self._connection = connection

    def headers_received(self, start_line: object, headers: HTTPHeaders) -> None:
        assert isinstance(start_line, RequestStartLine)
        self._start_line = start_line
        self._headers = headers

    def finish(self) -> None:
        """Send the response, or upgrade the connection."""
        handlers = self._http_server.handlers
        path = self._start_line.path.partition("?")[0]
        if path.startswith("/raft"):
            reason = f"this is a kvserver member: it speaks {PROTOCOL}; a cluster cannot mix kvserver and etcd"
            self._http_server.log_once(f"rejected an etcd member at {self._connection.context}: {reason}")
            self._reject(426, reason)
        elif path not in (MESSAGES_PATH, URGENT_PATH, SNAPSHOTS_PATH, "/version", "/members", "/health"):
            self._reject(404, "404 page not found")
        elif self._start_line.method != "GET":
            self._reject(405, "405 method not allowed")
        elif path == MESSAGES_PATH:
            self._upgrade(handlers.messages)
        elif path == URGENT_PATH:
            self._upgrade(handlers.urgent)
        elif path == SNAPSHOTS_PATH:
            self._upgrade(handlers.snapshot)
        elif path == "/version":
            self._respond(200, _JSON, orjson.dumps(version_page(handlers.pages.cluster_version())))
        elif path == "/members":
            self._respond(200, _JSON | self._cluster(), handlers.pages.members())
        else:
            healthy, reason = handlers.pages.health()
            body = orjson.dumps({"health": "true" if healthy else "false", "reason": reason})
            self._respond(200 if healthy else 503, _JSON, body)

    def _upgrade(self, take: Callable[[Caller, IOStream], None]) -> None:
        """Upgrade the connection to the frame protocol, if the caller is a member of this cluster."""
        handlers = self._http_server.handlers
        try:
            caller = handlers.identity.check(self._headers, handlers.is_removed, handlers.pages.cluster_version())
            handlers.admit(caller)
        except RefusedError as error:
            self._http_server.log_once(f"rejected the member at {self._connection.context}: {error}")
            self._respond(error.status, _TEXT | self._cluster(), f"{error}\n".encode())
            return
        stream = self._connection.detach()
        try:
            # Write directly to the idle socket: the stream must not read anything before it is handed over.
            stream.socket.send(f"{_UPGRADED}{PROCESS_HEADER}: {handlers.identity.process_id}\r\n\r\n".encode())
        except OSError as error:
            log.info("the connection from member %x failed during the handshake: %s", caller.member_id, error)
            stream.close()
            return
        take(caller, stream)

    def _cluster(self) -> dict[str, str]:
        return {CLUSTER_HEADER: f"{self._http_server.handlers.identity.cluster_id:x}"}

    def _reject(self, status: int, reason: str) -> None:
        self._respond(status, _TEXT, f"{reason}\n".encode())

    def _respond(self, status: int, headers: dict[str, str], body: bytes) -> None:
        start_line = ResponseStartLine("HTTP/1.1", status, REASONS[status])
        lines = HTTPHeaders({**headers, "Date": formatdate(usegmt=True), "Content-Length": str(len(body))})
        self._connection.write_headers(start_line, lines, body if self._start_line.method != "HEAD" else None)
        self._connection.finish()
