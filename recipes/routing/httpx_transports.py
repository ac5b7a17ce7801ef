"""The transports for httpx and httpx2, which have the same API. Each subclass names its library."""

from __future__ import annotations

import _thread
from collections.abc import AsyncIterator, Iterable, Iterator
from functools import cache
from types import ModuleType
from typing import Any, ClassVar, Self

from recipes._base.instance import Instance
from recipes._core.telemetry import inject_context
from recipes.client.forking import keep, register_after_fork
from recipes.routing.resolver import AnyClient, Listed, Resolver
from recipes.routing.upstream import (
    FAILURE_STATUSES,
    IDEMPOTENT_METHODS,
    PROXY_CREDENTIALS_HEADER,
    Call,
    Upstream,
    is_short,
    is_unknown_host,
    split_address,
)

CONNECTION_OPTIONS = frozenset({"verify", "cert", "http1", "http2", "limits", "proxy", "trust_env", "transport"})
"""The arguments of an httpx client that configure its connections."""

CONNECTIONS_MAX = 100
"""The default size of a transport's connection pool, as in httpx."""

KEEPALIVE_SECONDS = 1.5
"""Shorter than the idle timeouts of gunicorn (2 s) and uvicorn (5 s): a POST that races with one cannot be retried."""


class _TlsHost(str):
    """An instance's host, together with the name that its certificate must carry.

    httpcore reuses any connection with an equal scheme, encoded host and port, whichever name it was verified for. So
    the encoded host compares by that name too. Unlike a pool per service, this also covers the caller's own inner
    ``transport``, and keeps one connection limit.
    """

    tls_name: str

    def __new__(cls, host: str, tls_name: str) -> Self:
        self = super().__new__(cls, host)
        self.tls_name = tls_name
        return self

    def encode(self, encoding: str = "utf-8", errors: str = "strict") -> bytes:
        encoded = _EncodedTlsHost(super().encode(encoding, errors))
        encoded.tls_name = self.tls_name
        return encoded


class _EncodedTlsHost(bytes):
    """Differs from the same host with another TLS name, and from the host of a plain call."""

    tls_name: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _EncodedTlsHost) and self.tls_name == other.tls_name and super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash((bytes(self), self.tls_name))


class _BaseTransport:
    _library: ModuleType
    _is_blocking: ClassVar[bool]

    def __init__(self, client: AnyClient | Resolver, *, services: Iterable[Listed] = (), **options: Any) -> None:
        if unknown := options.keys() - CONNECTION_OPTIONS:
            raise TypeError(f"{', '.join(sorted(unknown))}: not a connection option; pass it to the httpx client")
        self._owns_resolver = not isinstance(client, Resolver)
        self._resolver = client if isinstance(client, Resolver) else Resolver(client, blocking=self._is_blocking)
        self._resolver.add(services)
        # No lower limit for idle connections: httpcore 1.0 may close a surplus one that another thread just took.
        limits = self._library.Limits(max_connections=CONNECTIONS_MAX, keepalive_expiry=KEEPALIVE_SECONDS)
        self._options = {"limits": limits, **options}
        self._pools: Any = None
        self._lock = _thread.RLock()  # native: an interrupt can leave gevent's held
        register_after_fork(self)

    def after_fork(self) -> None:
        """Leave the open connections to the parent."""
        keep(self._pools)
        self._pools, self._lock = None, _thread.RLock()

    def _connections(self) -> Any:
        """Return an inner client, used only for its pools: a client with ``transport=`` ignores the proxy variables."""
        with self._lock:
            if self._pools is None:
                self._pools = (self._library.Client if self._is_blocking else self._library.AsyncClient)(
                    **self._options
                )
            return self._pools

    def _start(self, upstream: Upstream, request: Any) -> Call:
        is_repeatable = request.method in IDEMPOTENT_METHODS and isinstance(request.stream, self._library.ByteStream)
        inject_context(request.headers)
        return Call(upstream, is_repeatable, self._is_unsent, self._library.ConnectError)

    def _is_unsent(self, error: Exception) -> bool:
        return isinstance(error, (self._library.ConnectError, self._library.ConnectTimeout))

    def _addressed(self, request: Any, instance: Instance) -> Any:
        """Return a copy of the request for an instance. The Host header and the TLS name stay the service's."""
        host, port = split_address(instance.address)
        # Hot: URL.copy_with() parses the whole URL again, which adds 10 % to a call (tests/bench/transport.py).
        parts = request.url._uri_reference
        routed = object.__new__(type(request))  # copy() would drop the stream
        vars(routed).update(vars(request))
        if parts.scheme != "http":
            routed.extensions = {"sni_hostname": parts.host, **request.extensions}
            host = _TlsHost(host, routed.extensions["sni_hostname"])
        routed.url = object.__new__(type(request.url))
        routed.url._uri_reference = parts._replace(host=host, port=port or parts.port)
        if PROXY_CREDENTIALS_HEADER in request.headers:
            routed.headers = request.headers.copy()  # a redirect to another host may need the original
            del routed.headers[PROXY_CREDENTIALS_HEADER]
        return routed

    def _should_read(self, call: Call, response: Any) -> bool:
        """Return whether to read the body within the attempt. Otherwise the call lasts until the response is closed."""
        call.failed = response.status_code in FAILURE_STATUSES
        if response.is_closed:
            return False
        if call.is_repeatable:
            for name, value in response.headers.raw:  # hot: faster than get(), which decodes every header
                if name.lower() == b"content-length" and is_short(value.decode("latin-1")):
                    return True
        call.keep_open()
        response.stream = _stream_class(self._library)(response.stream, call)
        return False

    def _explain(self, error: Exception, upstream: Upstream | None, request: Any) -> None:
        if upstream is not None and is_unknown_host(error):
            raise self._library.ConnectError(upstream.unknown_host_message(), request=request) from error


class BlockingTransport(_BaseTransport):
    """The implementation of each library's ``Transport``."""

    _is_blocking = True

    def handle_request(self, request: Any) -> Any:
        """Send a request to an instance of the service that its host names, or unchanged to any other host."""
        upstream = self._resolver.resolve_blocking(request.url.host)
        if upstream is None or not upstream.is_service:
            try:
                return self._connections()._transport_for_url(request.url).handle_request(request)
            except self._library.ConnectError as error:
                self._explain(error, upstream, request)
                raise
        call = self._start(upstream, request)
        while True:
            with call as instance:
                direct = (self._pools or self._connections())._transport
                response = direct.handle_request(self._addressed(request, instance))
                if self._should_read(call, response):
                    stream = response.stream
                    try:
                        response.stream = self._library.ByteStream(b"".join(stream))
                    finally:
                        stream.close()
                return response

    def close(self) -> None:
        """Close the connections and views. They are opened again if it is used afterwards."""
        pools, self._pools = self._pools, None
        if pools is not None:
            pools.close()
        if self._owns_resolver:
            self._resolver.close_blocking()


class AsyncioTransport(_BaseTransport):
    """The implementation of each library's ``AsyncTransport``."""

    _is_blocking = False

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request to an instance of the service that its host names, or unchanged to any other host."""
        upstream = await self._resolver.resolve(request.url.host)
        if upstream is None or not upstream.is_service:
            try:
                return await self._connections()._transport_for_url(request.url).handle_async_request(request)
            except self._library.ConnectError as error:
                self._explain(error, upstream, request)
                raise
        call = self._start(upstream, request)
        while True:
            with call as instance:
                direct = (self._pools or self._connections())._transport
                response = await direct.handle_async_request(self._addressed(request, instance))
                if self._should_read(call, response):
                    stream = response.stream
                    try:
                        response.stream = self._library.ByteStream(b"".join([part async for part in stream]))
                    finally:
                        await stream.aclose()
                return response

    async def aclose(self) -> None:
        """Close the connections and views. They are opened again if it is used afterwards."""
        pools, self._pools = self._pools, None
        if pools is not None:
            await pools.aclose()
        if self._owns_resolver:
            await self._resolver.close()


@cache
def transport_class(library: ModuleType, *, blocking: bool) -> type[Any]:
    """Return the transport for a library that is chosen at run time."""
    bases = (BlockingTransport, library.BaseTransport) if blocking else (AsyncioTransport, library.AsyncBaseTransport)
    return type(bases[0].__name__, bases, {"_library": library})


class _CountedStream:
    """A response body that ends its call when it fails or is closed."""

    def __init__(self, stream: Any, call: Call) -> None:
        self._stream = stream
        self._call = call

    def __iter__(self) -> Iterator[bytes]:
        try:
            yield from self._stream
        except Exception as error:
            self._call.end(error)
            raise

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for part in self._stream:
                yield part
        except Exception as error:
            self._call.end(error)
            raise

    def close(self) -> None:
        self._call.end()
        self._stream.close()

    async def aclose(self) -> None:
        self._call.end()
        await self._stream.aclose()


@cache
def _stream_class(library: ModuleType) -> type:
    return type("CountedStream", (_CountedStream, library.SyncByteStream, library.AsyncByteStream), {})
