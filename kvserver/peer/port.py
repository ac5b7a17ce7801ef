"""The peer port: where other members connect, and where a joining one asks who is there.

Accepting is the business of the listener that the client port has too; HTTP is Tornado's, without its web framework,
which takes a start longer to load than all that is here. Two paths upgrade to a connection of frames (``connection``,
``snapshots``); the pages are etcd's, as tools know them. A caller that is no member of this cluster is refused with the
reason, which stands in the log of both sides.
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
    Caller,
    Identity,
    RefusedError,
)
from kvserver.security.credentials import Credentials
from kvserver.version import version_page
from kvserver.web.listener import Handover, Listener

log = logging.getLogger(__name__)

_JSON = {"Content-Type": "application/json"}
_TEXT = {"Content-Type": "text/plain; charset=utf-8"}

_UPGRADED = f"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {PROTOCOL}\r\n"


class Pages(NamedTuple):
    """The pages of the peer port that anybody may read.

    Attributes:
        members: returns the members as JSON.
        health: returns whether this member is healthy, and why not.
        cluster_version: returns the version that the members agreed on; empty when there is none yet.
    """

    members: Callable[[], bytes]
    health: Callable[[], tuple[bool, str]]
    cluster_version: Callable[[], str]


class Hosts(NamedTuple):
    """The takers of connections that other members open; each is given the caller and the upgraded stream."""

    identity: Identity
    is_removed: Callable[[int], bool]
    admit: Callable[[Caller], None]
    """Raises ``RefusedError`` for a caller that is not to be taken."""
    messages: Callable[[Caller, IOStream], None]
    snapshot: Callable[[Caller, IOStream], None]
    pages: Pages


class PeerPort:
    """Listens on ``--listen-peer-urls``.

    Args:
        urls: where.
        credentials: for the encrypted ones.
        reuse_port: set SO_REUSEPORT.
        join: takes the connections of machines with a join token.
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
        self._visitors: _Visitors | None = None

    @property
    def urls(self) -> tuple[str, ...]:
        """The URLs as bound: a port 0 is replaced by the real one."""
        return self._listener.urls

    def bind(self) -> None:
        """Take the ports; who connects waits until :meth:`start`.

        Raises:
            ListenError: a URL cannot be bound.
        """
        self._listener.bind()

    def start(self, hosts: Hosts) -> None:
        """Begin to accept."""
        self._visitors = _Visitors(hosts)
        self._listener.start()

    async def stop(self) -> None:
        """Stop listening and end the requests; connections that were upgraded are not the port's any more."""
        self._listener.close()
        if self._visitors is not None:
            await self._visitors.close()

    def _open_connections(self) -> int:
        return sum(not stream.closed() for stream in self._streams)

    def _serve(self, sock: socket.socket, peer: str) -> None:
        assert self._visitors is not None
        stream = IOStream(sock, max_buffer_size=limits.PEER_BUFFER_BYTES_MAX)
        self._streams.add(stream)
        # The name has an IPv4 address as such, also where the port listens on both families.
        self._visitors.serve(stream, peer.rpartition(":")[0].strip("[]"))


class _Visitors(HTTPServerConnectionDelegate):
    """The connections that speak HTTP: all that were not upgraded yet.

    Args:
        hosts: who takes those that are.
    """

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self._connections: set[HTTP1ServerConnection] = set()
        self._noted: set[str] = set()
        self._parameters = HTTP1ConnectionParameters(
            header_timeout=limits.HTTP_HEAD_SECONDS,
            body_timeout=limits.HTTP_HEAD_SECONDS,
            max_header_size=limits.HTTP_HEAD_BYTES_MAX,
            max_body_size=limits.PEER_PAGE_BYTES_MAX,
        )

    def serve(self, stream: IOStream, address: str) -> None:
        """Answer the requests of a connection that comes from an address."""
        connection = HTTP1ServerConnection(stream, self._parameters, address)
        self._connections.add(connection)
        connection.start_serving(self)

    def start_request(self, server_conn: object, request_conn: object) -> HTTPMessageDelegate:
        """Return what takes the next request of a connection."""
        assert isinstance(request_conn, HTTP1Connection)
        return _Request(self, request_conn)

    def on_close(self, server_conn: object) -> None:
        """Forget a connection that ended or was upgraded."""
        assert isinstance(server_conn, HTTP1ServerConnection)
        self._connections.discard(server_conn)

    async def close(self) -> None:
        """End all connections."""
        while self._connections:
            await next(iter(self._connections)).close()

    def note(self, line: str) -> None:
        """Log a refusal once: who is refused tries again every few seconds."""
        if len(self._noted) >= limits.PEER_REFUSALS_NOTED:
            self._noted.clear()
        if line not in self._noted:
            self._noted.add(line)
            log.warning("%s", line)


class _Request(HTTPMessageDelegate):
    """One request. Its head says all; a body is read, and does not matter."""

    _start_line: RequestStartLine
    _headers: HTTPHeaders

    def __init__(self, visitors: _Visitors, connection: HTTP1Connection) -> None:
        self._visitors = visitors
        self._connection = connection

    def headers_received(self, start_line: object, headers: HTTPHeaders) -> None:
        """Take the head."""
        assert isinstance(start_line, RequestStartLine)
        self._start_line = start_line
        self._headers = headers

    def finish(self) -> None:
        """Answer, or hand the connection over."""
        hosts = self._visitors.hosts
        path = self._start_line.path.partition("?")[0]
        if path.startswith("/raft"):
            reason = f"this is a kvserver member: it speaks {PROTOCOL}; a cluster cannot mix kvserver and etcd"
            self._visitors.note(f"refused an etcd member at {self._connection.context}: {reason}")
            self._refuse(426, reason)
        elif path not in (MESSAGES_PATH, SNAPSHOTS_PATH, "/version", "/members", "/health"):
            self._refuse(404, "404 page not found")
        elif self._start_line.method != "GET":
            self._refuse(405, "405 method not allowed")
        elif path == MESSAGES_PATH:
            self._upgrade(hosts.messages)
        elif path == SNAPSHOTS_PATH:
            self._upgrade(hosts.snapshot)
        elif path == "/version":
            self._answer(200, _JSON, orjson.dumps(version_page(hosts.pages.cluster_version())))
        elif path == "/members":
            self._answer(200, _JSON | self._cluster(), hosts.pages.members())
        else:
            healthy, reason = hosts.pages.health()
            body = orjson.dumps({"health": "true" if healthy else "false", "reason": reason})
            self._answer(200 if healthy else 503, _JSON, body)

    def _upgrade(self, take: Callable[[Caller, IOStream], None]) -> None:
        """Turn the connection into one of frames, for a member of this cluster."""
        hosts = self._visitors.hosts
        try:
            caller = hosts.identity.check(self._headers, hosts.is_removed, hosts.pages.cluster_version())
            hosts.admit(caller)
        except RefusedError as error:
            self._visitors.note(f"refused the member at {self._connection.context}: {error}")
            self._answer(error.status, _TEXT | self._cluster(), f"{error}\n".encode())
            return
        stream = self._connection.detach()
        try:
            # Straight to the socket, whose buffer is empty: nothing may be read before the stream has its new owner.
            stream.socket.send(f"{_UPGRADED}{PROCESS_HEADER}: {hosts.identity.process_id}\r\n\r\n".encode())
        except OSError as error:
            log.info("the connection of member %x failed at once: %s", caller.member_id, error)
            stream.close()
            return
        take(caller, stream)

    def _cluster(self) -> dict[str, str]:
        return {CLUSTER_HEADER: f"{self._visitors.hosts.identity.cluster_id:x}"}

    def _refuse(self, status: int, reason: str) -> None:
        self._answer(status, _TEXT, f"{reason}\n".encode())

    def _answer(self, status: int, headers: dict[str, str], body: bytes) -> None:
        start_line = ResponseStartLine("HTTP/1.1", status, REASONS[status])
        lines = HTTPHeaders({**headers, "Date": formatdate(usegmt=True), "Content-Length": str(len(body))})
        self._connection.write_headers(start_line, lines, body if self._start_line.method != "HEAD" else None)
        self._connection.finish()
