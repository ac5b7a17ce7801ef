"""Transports for httpx that resolve ``http://SERVICE/`` through discovery."""

from __future__ import annotations

from recipes.discovery.routing.extras import requires_extra
from recipes.discovery.routing.httpx_transports import AsyncioTransport, BlockingTransport

with requires_extra("httpx"):
    import httpx


class Transport(BlockingTransport, httpx.BaseTransport):
    """A transport that balances and retries calls to services: ``httpx.Client(transport=Transport(kv))``.

    Args:
        client: A blocking client.
        services: Names, or open ``Discovery`` views, that always count as services.
        options: The connection options of an httpx client: ``verify``, ``cert``, ``http1``, ``http2``, ``limits``,
            ``proxy``, ``trust_env`` and an inner ``transport``.
    """

    _library = httpx


class AsyncTransport(AsyncioTransport, httpx.AsyncBaseTransport):
    """Like :class:`Transport`, for ``httpx.AsyncClient``. It takes an async or a blocking client."""

    _library = httpx
