"""An adapter for requests that resolves ``http://SERVICE/`` through discovery."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from recipes._core.telemetry import inject_context
from recipes.client.forking import keep, register_after_fork
from recipes.discovery.own_address import join_host_port
from recipes.routing.extras import requires_extra
from recipes.routing.resolver import AnyClient, Listed, Resolver
from recipes.routing.upstream import (
    FAILURE_STATUSES,
    IDEMPOTENT_METHODS,
    PROXY_CREDENTIALS_HEADER,
    Call,
    is_unknown_host,
    split_address,
)

with requires_extra("requests"):
    import requests
    from requests.adapters import HTTPAdapter
    from urllib3.exceptions import ConnectTimeoutError

POOLS_MAX = 256
"""How many hosts keep a connection pool. With requests' own 10, a larger service would reconnect for each call."""


class Adapter(HTTPAdapter):
    """An adapter that balances and retries calls to services: ``session.mount("http://", Adapter(kv))``.

    Args:
        client: A blocking client.
        services: Names, or open ``Discovery`` views, that always count as services.
        pool_maxsize: Idle connections kept per instance.
    """

    def __init__(self, client: AnyClient, *, services: Iterable[Listed] = (), pool_maxsize: int = 10) -> None:
        self._resolver = Resolver(client, services, blocking=True)
        self._init_pools = partial(self.init_poolmanager, POOLS_MAX, pool_maxsize)
        super().__init__(POOLS_MAX, pool_maxsize)
        register_after_fork(self)

    def after_fork(self) -> None:
        """Leave the open connections to the parent."""
        keep((self.poolmanager, self.proxy_manager))
        self.proxy_manager = {}
        self._init_pools()

    def send(
        self,
        request: requests.PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: Any = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> requests.Response:
        """Send a request to an instance of the service that its host names, or unchanged to any other host."""
        url = urlsplit(str(request.url))
        upstream = self._resolver.resolve_blocking(url.hostname or "")
        unavailable = partial(requests.ConnectionError, request=request)
        if upstream is None or not upstream.is_service:
            try:
                return super().send(request, stream, timeout, verify, cert, proxies)
            except requests.ConnectionError as error:
                is_direct = not isinstance(error, requests.exceptions.ProxyError)
                if upstream is not None and is_direct and is_unknown_host(error):
                    raise unavailable(upstream.unknown_host_message()) from error
                raise
        is_repeatable = request.method in IDEMPOTENT_METHODS and isinstance(request.body, bytes | str | None)
        call = Call(upstream, is_repeatable, self._is_unsent, unavailable)
        while True:
            with call as instance:
                host, port = split_address(instance.address)
                netloc = join_host_port(host, port or url.port or (443 if url.scheme == "https" else 80))
                routed: Any = request.copy()
                routed.url, routed.service = url._replace(netloc=netloc).geturl(), url.hostname
                routed.headers.setdefault("Host", url.netloc.rpartition("@")[2])
                routed.headers.pop(PROXY_CREDENTIALS_HEADER, None)  # requests adds it when it follows a redirect
                inject_context(routed.headers)
                response = super().send(routed, stream, timeout, verify, cert, {})
                response.url, response.request = str(request.url), request
                call.failed = response.status_code in FAILURE_STATUSES
                if stream:
                    _end_on_release(response.raw, call)
                else:
                    _ = response.content  # read within the attempt, so that a truncated body can be retried
                return response

    def _is_unsent(self, error: Exception) -> bool:
        """urllib3 raises a ``ConnectTimeoutError`` for every failed connect; its own retries may have sent before."""
        reason = getattr(error.args[0], "reason", None) if error.args else None
        return isinstance(reason, ConnectTimeoutError) and not self.max_retries.total

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:
        """Verify an instance's certificate against the service's name."""
        host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
        if host["scheme"] == "https" and hasattr(request, "service"):
            return host, {**pool, "server_hostname": request.service}
        return host, pool

    def close(self) -> None:
        """Close the connections and views. They are opened again if it is used afterwards."""
        super().close()
        self._resolver.close_blocking()


def _end_on_release(raw: Any, call: Call) -> None:
    """End the call when the response has been read or closed."""
    release = raw.release_conn

    def end_and_release() -> None:
        call.end()
        release()

    call.keep_open()
    raw.release_conn = end_and_release
