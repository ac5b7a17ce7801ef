"""One request and its response, sent by Tornado's client over a connection to a chosen address.

The URL is left unchanged, so the ``Host`` header, the name in the certificate and the rules for redirects are those of
the service's name. Tornado's client opens a connection for each request, so none is reused for another name.

Tornado raises the same errors before and after it has sent a request, and follows redirects by itself. An
:class:`Exchange` therefore takes the place of the two objects that Tornado's connection calls: the TCP client, to
choose the address and to see whether it connected, and the HTTP client, to be handed a redirect. That needs the private
class of the connection, which only this module uses.
"""

from __future__ import annotations

import asyncio
import inspect
import socket
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from functools import partial
from typing import Any

from tornado.httpclient import HTTPRequest, HTTPResponse
from tornado.httputil import HTTPHeaders
from tornado.iostream import IOStream, StreamClosedError
from tornado.netutil import Resolver
from tornado.simple_httpclient import SimpleAsyncHTTPClient, _HTTPConnection
from tornado.tcpclient import TCPClient

from recipes._core.telemetry import inject_context
from recipes._runtime.failures import is_interruption
from recipes._runtime.instruments import tracer
from recipes.discovery.routing.failures import Failure
from recipes.discovery.routing.http_call import PROXY_CREDENTIALS_HEADER, Target


def copy_request(request: HTTPRequest) -> HTTPRequest:
    """Return a shallow copy of a request."""
    # This is a hot path, and copy.copy() takes several times as long.
    copy = object.__new__(type(request))
    vars(copy).update(vars(request))
    return copy


class Phase(Enum):
    """How far an exchange has come. Nothing has been sent in the first two phases."""

    QUEUED = auto()
    CONNECTING = auto()
    CONNECTED = auto()
    UPLOADING = auto()


class Exchange:
    """One attempt to send a request.

    Args:
        request: The caller's request, which is not changed.
        target: The instance to connect to. Defaults to the host of the URL.

    Attributes:
        phase: How far it has come.
        has_streamed: Whether a callback of the caller has been given a part of the response.
        callers_failure: Set if the caller's body producer or callback has raised an exception.
    """

    _resolver: Resolver
    _response: asyncio.Future[HTTPResponse]

    def __init__(self, request: HTTPRequest, target: Target | None = None) -> None:
        self._request = request
        self.target = target
        self.phase = Phase.QUEUED
        self.has_streamed = False
        self.callers_failure: Failure | None = None
        self._trace_headers: list[str] = []
        self._redirect: HTTPRequest | None = None
        self._stream: IOStream | None = None
        self._has_ended = False

    async def send(self, client: ExchangeClient) -> HTTPResponse | HTTPRequest:
        """Return the response, whatever its status, or the request that its redirect asks for."""
        self._resolver = client.resolver
        request = copy_request(self._request)
        request.exchange = self  # type: ignore[attr-defined]
        if self.target is not None:
            self._set_headers(request)
            self._observe_callbacks(request)
        try:
            self._response = client.fetch(request, raise_error=False)
            response = await self._response
        except asyncio.CancelledError:
            # Close the connection. Otherwise Tornado would continue the request, and its outcome would never be
            # recorded.
            if self._stream is not None:
                self._stream.close()
            raise
        finally:
            self._has_ended = True
        return self._redirect or response

    def complete(self, callback: Callable[[HTTPResponse], None], response: HTTPResponse) -> None:
        """Pass the outcome on, unless the call was cancelled. Tornado would log its closed connection as an error."""
        if not self._response.cancelled():
            callback(response)

    def _set_headers(self, request: HTTPRequest) -> None:
        if not request.headers and tracer() is None:
            return
        own = HTTPHeaders(request.headers)
        headers = own.copy()
        if PROXY_CREDENTIALS_HEADER in headers:
            del headers[PROXY_CREDENTIALS_HEADER]
        if tracer() is not None:
            inject_context(headers)
            self._trace_headers = [name for name in headers if headers[name] != own.get(name)]
        request.headers = headers

    def _observe_callbacks(self, request: HTTPRequest) -> None:
        if request.body_producer is not None:
            request.body_producer = partial(self._upload, request.body_producer)  # type: ignore[assignment]
        if request.header_callback is not None:
            request.header_callback = partial(self._deliver, request.header_callback)  # type: ignore[assignment]
        if request.streaming_callback is not None:
            request.streaming_callback = partial(self._deliver, request.streaming_callback)

    async def _upload(self, produce: Callable[[Any], Awaitable[None] | None], write: object) -> None:
        self.phase = Phase.UPLOADING
        try:
            if (producing := produce(write)) is not None:
                await producing
        except StreamClosedError:
            # This error comes from write(), so the connection has failed and not the caller's producer.
            raise
        except Exception:
            self.callers_failure = Failure.UPLOAD_FAILED
            raise
        except BaseException as error:
            if is_interruption(error):
                raise
            # Wrap the error, because Tornado handles only subclasses of Exception. Otherwise the call would wait until
            # its timeout.
            self.callers_failure = Failure.UPLOAD_FAILED
            raise RuntimeError(f"the body producer raised {type(error).__name__}") from error
        self.phase = Phase.CONNECTED

    def _deliver(self, callback: Callable[[Any], object], part: object) -> Awaitable[None] | None:
        """Call back. Tornado only logs an exception and closes the connection, which looks like a failed instance."""
        # Drop data that arrives after the attempt has ended, so that it is not mixed with the next attempt's response.
        if self._has_ended:
            return None
        self.has_streamed = True
        # Blame the caller in advance, in case the callback raises. `callers_failure` is cleared once the callback
        # returns.
        self.callers_failure = Failure.OTHER
        result = callback(part)
        if inspect.isawaitable(result):
            return asyncio.ensure_future(self._finish_delivery(result))
        self.callers_failure = None
        return None

    async def _finish_delivery(self, delivery: Awaitable[object]) -> None:
        await delivery
        self.callers_failure = None

    # Tornado calls the methods below, because this object stands in for its TCP client, resolver and HTTP client.

    async def connect(self, host: str, port: int, **options: Any) -> IOStream:
        """Connect as ``TCPClient`` does. The certificate is verified for ``host``, whichever address it resolves to."""
        self.phase = Phase.CONNECTING
        self._stream = await TCPClient(self).connect(host, port, **options)  # type: ignore[arg-type]
        self.phase = Phase.CONNECTED
        # Close the new connection if the attempt was cancelled while connecting.
        if self._has_ended:
            self._stream.close()
            raise StreamClosedError
        return self._stream

    def resolve(self, host: str, port: int, family: socket.AddressFamily) -> Awaitable[list[tuple[int, Any]]]:
        """Resolve the target's address, as ``Resolver`` does."""
        if self.target is None:
            return self._resolver.resolve(host, port, family)
        return self._resolver.resolve(self.target.host, self.target.port, family)

    def fetch(self, redirect: HTTPRequest, raise_error: bool) -> asyncio.Future[HTTPResponse]:
        """Keep the request of a redirect for :meth:`send` to return, without what this attempt has added to it."""
        for name in ("body_producer", "header_callback", "streaming_callback"):
            if getattr(redirect, name) is not None:
                setattr(redirect, name, getattr(self._request, name))
        own = HTTPHeaders(self._request.headers)
        for name in self._trace_headers:
            del redirect.headers[name]
            if name in own:
                redirect.headers[name] = own[name]
        self._redirect = redirect
        placeholder: asyncio.Future[HTTPResponse] = asyncio.Future()
        placeholder.set_result(HTTPResponse(redirect, 200))
        return placeholder


class _ExchangeConnection(_HTTPConnection):
    def __init__(self, client: object, request: Any, *arguments: Any) -> None:
        super().__init__(request.exchange, request, *arguments)
        # It is not too late to replace the TCP client, because the base constructor has only scheduled the request.
        self.tcp_client = request.exchange
        self._target: Target | None = request.exchange.target

    async def run(self) -> None:
        """Fail if no response has been read. Before 6.6, Tornado waits for the timeout after malformed headers."""
        await super().run()
        self.on_connection_close()

    def on_connection_close(self) -> None:
        """Fail with the socket's error. Up to 6.6.0, Tornado logs it and gives the caller a private exception."""
        try:
            super().on_connection_close()
        except Exception as error:
            self._handle_exception(type(error), error, error.__traceback__)

    def _get_ssl_options(self, scheme: str) -> Any:
        """Use TLS also if only the instance's address asks for it."""
        return super()._get_ssl_options(scheme if self._target is None else self._target.scheme)


class ExchangeClient(SimpleAsyncHTTPClient):
    """The client through which exchanges are sent. It has their queue, limits and defaults."""

    def fetch_impl(self, request: Any, callback: Callable[[HTTPResponse], None]) -> None:
        """Queue a request, whose outcome goes through its exchange."""
        super().fetch_impl(request, partial(request.exchange.complete, callback))

    def _connection_class(self) -> type:
        return _ExchangeConnection
