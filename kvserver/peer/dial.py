"""The calling side of HTTP between members: requests to a peer port, one of which may become a connection of frames."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping
from typing import NamedTuple

from tornado.http1connection import HTTP1Connection, HTTP1ConnectionParameters
from tornado.httputil import HTTPHeaders, HTTPInputError, HTTPMessageDelegate, RequestStartLine, ResponseStartLine
from tornado.iostream import IOStream, StreamClosedError
from tornado.tcpclient import TCPClient

from kvserver import limits
from kvserver.config.flag_parsing import Address, address_of
from kvserver.peer.identity import CLUSTER_HEADER, PROCESS_HEADER, RETRY, RefusedError
from kvserver.security.credentials import CertificateRejectedError, Credentials
from kvserver.security.handshake_errors import describe_handshake_error


class UnreachableError(Exception):
    """Nobody answers at a peer URL, or not as a member does; names the URL.

    Attributes:
        is_refused: the machine answered, but nobody listens there.
    """

    def __init__(self, reason: str, cause: BaseException | None = None) -> None:
        super().__init__(reason)
        self.is_refused = isinstance(cause, ConnectionRefusedError)


class Answer(HTTPMessageDelegate):
    """The answer to one request.

    Attributes:
        status: the HTTP status; 0 if none came.
        headers: the headers.
        stream: the connection, ours from now on, if the other side agreed to upgrade it.
    """

    def __init__(self, connection: HTTP1Connection) -> None:
        self._connection = connection
        self._body: list[bytes] = []
        self.status = 0
        self.headers = HTTPHeaders()
        self.stream: IOStream | None = None

    @property
    def body(self) -> bytes:
        """The whole body."""
        return b"".join(self._body)

    def headers_received(self, start_line: object, headers: HTTPHeaders) -> None:
        """Take the head."""
        assert isinstance(start_line, ResponseStartLine)
        self.status = start_line.code
        self.headers = headers
        if self.status == 101:
            self.stream = self._connection.detach()

    def data_received(self, chunk: bytes) -> None:
        """Take a piece of the body; its size is limited by the connection."""
        self._body.append(chunk)


async def ask(url: str, path: str, headers: Mapping[str, str], credentials: Credentials) -> Answer:
    """Make a GET request to a peer port.

    Args:
        url: the port's.
        path: what is asked for.
        headers: the request's.
        credentials: of the members' side, for an encrypted port.

    Raises:
        UnreachableError: there is no answer in time.
    """
    try:
        async with asyncio.timeout(limits.PEER_DIAL_SECONDS):
            stream = await _connect(address_of(url), credentials)
            try:
                answer = await _exchange(stream, url, path, headers)
            except BaseException:
                stream.close()
                raise
    except TimeoutError as error:
        raise UnreachableError(f"{url}: no answer within {limits.PEER_DIAL_SECONDS:g} s") from error
    except StreamClosedError as error:
        cause = error.real_error
        reason = describe_handshake_error(cause) if isinstance(cause, OSError) else "the connection was closed"
        raise UnreachableError(f"{url}: {reason}", cause) from error
    except OSError as error:
        raise UnreachableError(f"{url}: {describe_handshake_error(error)}", error) from error
    except (HTTPInputError, CertificateRejectedError) as error:
        raise UnreachableError(f"{url}: {error}", error) from error
    if answer.stream is None:
        stream.close()
    if not answer.status:
        raise UnreachableError(f"{url}: the answer is not HTTP")
    return answer


async def _connect(address: Address, credentials: Credentials) -> IOStream:
    if address.path:
        stream = IOStream(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        await stream.connect(address.path)
    else:
        stream = await TCPClient().connect(address.host, address.port)
    if not address.secure:
        return stream
    secure = credentials.connect(take_socket(stream), address.host or "localhost")
    try:
        await secure.handshake(limits.PEER_DIAL_SECONDS)
        await credentials.check(secure)
    except BaseException:
        secure.close()
        raise
    return IOStream(secure)


async def _exchange(stream: IOStream, url: str, path: str, headers: Mapping[str, str]) -> Answer:
    parameters = HTTP1ConnectionParameters(
        no_keep_alive=True, max_header_size=limits.HTTP_HEAD_BYTES_MAX, max_body_size=limits.PEER_PAGE_BYTES_MAX
    )
    connection = HTTP1Connection(stream, True, parameters)
    answer = Answer(connection)
    lines = HTTPHeaders({"Host": url.partition("://")[2], **headers})
    await connection.write_headers(RequestStartLine("GET", path, "HTTP/1.1"), lines)
    connection.finish()
    await connection.read_response(answer)
    return answer


class Upgraded(NamedTuple):
    """A connection of frames, and the process at its other end; 0.3.0 names none."""

    stream: IOStream
    process_id: str


async def upgrade(url: str, path: str, headers: Mapping[str, str], credentials: Credentials) -> Upgraded:
    """Open a connection of frames to a member.

    Raises:
        UnreachableError: there is no answer in time.
        RefusedError: the member does not want it.
    """
    answer = await ask(url, path, headers, credentials)
    if answer.stream is None:
        reason = answer.body.decode(errors="replace").strip() or f"HTTP status {answer.status}"
        if CLUSTER_HEADER not in answer.headers:
            raise UnreachableError(f"{url}: {reason}")  # a port that is encrypted now, or something else than a member
        if answer.status == RETRY:
            raise UnreachableError(f"{url}: {reason}")
        raise RefusedError(answer.status, reason)
    return Upgraded(answer.stream, answer.headers.get(PROCESS_HEADER, ""))


def take_socket(stream: IOStream) -> socket.socket:
    """Return the socket of a stream that has nothing left to read or write, and close the stream.

    Raises:
        StreamClosedError: the other side has closed it, which an idle stream notices in any turn of the loop.
    """
    if stream.closed():
        raise StreamClosedError(real_error=stream.error)
    sock: socket.socket = stream.socket.dup()
    stream.close()
    sock.setblocking(False)
    return sock
