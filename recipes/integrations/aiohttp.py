"""Client middleware for aiohttp that resolves ``http://SERVICE/`` through discovery.

aiohttp's resolver hook does not suit: it caches addresses, and picks per connection instead of per request.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from recipes._core.telemetry import inject_context
from recipes.routing.extras import requires_extra
from recipes.routing.resolver import AnyClient, Listed, Resolver
from recipes.routing.upstream import (
    FAILURE_STATUSES,
    IDEMPOTENT_METHODS,
    PROXY_CREDENTIALS_HEADER,
    Call,
    is_short,
    split_address,
)

with requires_extra("aiohttp"):
    import aiohttp
    from multidict import CIMultiDict


class Middleware:
    """Middleware that balances and retries calls to services: ``ClientSession(middlewares=[Middleware(kv)])``.

    Args:
        client: An async or a blocking client.
        services: Names, or open ``Discovery`` views, that always count as services.
    """

    def __init__(self, client: AnyClient, *, services: Iterable[Listed] = ()) -> None:
        self._resolver = Resolver(client, services)

    async def __call__(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Send a request to an instance of the service that its host names, or unchanged to any other host."""
        url = request.url
        upstream = await self._resolver.resolve(url.host or "")
        if upstream is None or not upstream.is_service:
            try:
                return await handler(request)
            except aiohttp.ClientConnectorDNSError as error:
                if upstream is None or request.proxy is not None:
                    raise
                raise _unavailable(request, upstream.unknown_host_message()) from error
        is_repeatable = request.method in IDEMPOTENT_METHODS and isinstance(request.body, bytes | aiohttp.BytesPayload)
        call = Call(upstream, is_repeatable, _is_unsent, partial(_unavailable, request))
        inject_context(request.headers)
        request.update_proxy(None, None, None)
        request.headers.popall(PROXY_CREDENTIALS_HEADER, None)
        server_hostname = request.server_hostname
        while True:
            with call as instance:
                host, port = split_address(instance.address)
                request.url = url.with_host(host).with_port(port or url.port)
                if request.is_ssl():
                    _verify_against(request, server_hostname or url.host or "")
                try:
                    return await _receive(call, await handler(request))
                finally:  # outer middleware may send the request again, also to another host
                    request.url = url
                    request.server_hostname = server_hostname
                    request.proxy_headers = None

    async def close(self) -> None:
        """Close the views. Closing the client also ends them."""
        await self._resolver.close()


def _verify_against(request: aiohttp.ClientRequest, name: str) -> None:
    """Make the request use only connections whose certificate carries this name."""
    request.server_hostname = name
    # The pool key of aiohttp 3.13 lacks the TLS name, but includes these headers. Without a proxy they are never sent.
    request.proxy_headers = CIMultiDict(name=name)


async def _receive(call: Call, response: aiohttp.ClientResponse) -> aiohttp.ClientResponse:
    """Wait for a body that fits the read buffer, so that a truncated one can be retried. It stays unread."""
    call.failed = response.status in FAILURE_STATUSES
    body, headers = response.content, response.headers
    if call.is_repeatable and not body.is_eof() and "Content-Encoding" not in headers:  # noqa: SIM102
        if is_short(headers.get("Content-Length"), body.get_read_buffer_limits()[1]):
            try:
                if (error := body.exception()) is not None:
                    raise error
                await body.wait_eof()
            except BaseException:
                response.close()
                raise
    if response.connection is not None:
        call.keep_open()
        response.connection.add_callback(lambda: call.end(body.exception() if _is_truncated(body) else None))
    return response


def _is_truncated(body: aiohttp.StreamReader) -> bool:
    return isinstance(body.exception(), aiohttp.ClientPayloadError | TimeoutError)


def _is_unsent(error: Exception) -> bool:
    return isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)


def _unavailable(request: aiohttp.ClientRequest, message: str) -> Exception:
    return aiohttp.ClientConnectorError(request.connection_key, OSError(None, message))
