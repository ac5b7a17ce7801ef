"""Transports for httpx2 that resolve ``http://SERVICE/`` through discovery."""

from __future__ import annotations

from recipes.discovery.routing.extras import requires_extra
from recipes.discovery.routing.httpx_transports import AsyncioTransport, BlockingTransport

with requires_extra("httpx2"):
    import httpx2


class Transport(BlockingTransport, httpx2.BaseTransport):
    """A transport that balances and retries calls to services: ``httpx2.Client(transport=Transport(kv))``.

    Args:
        client: A blocking client.
        services: Names, or open ``Discovery`` views, that always count as services.
        options: The connection options of an httpx2 client: ``verify``, ``cert``, ``http1``, ``http2``, ``limits``,
            ``proxy``, ``trust_env`` and an inner ``transport``.
    """

    _library = httpx2


class AsyncTransport(AsyncioTransport, httpx2.AsyncBaseTransport):
    """Like :class:`Transport`, for ``httpx2.AsyncClient``. It takes an async or a blocking client."""

    _library = httpx2
