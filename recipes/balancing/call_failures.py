"""Whether an exception says that the called instance is in trouble, for the clients that people call services with.

httpx, aiohttp, grpcio, requests and urllib are known by the names of their exceptions, so none has to be installed. An
answer with an error status is judged by that: 5xx blames the instance, 4xx the request. A full connection pool, a wrong
URL and the like are the caller's own trouble.
"""

from __future__ import annotations

CONNECTION_ERRORS = frozenset(
    {
        "httpx.TransportError",
        "httpcore.NetworkError",
        "httpcore.TimeoutException",
        "httpcore.RemoteProtocolError",
        "aiohttp.ClientConnectionError",
        "aiohttp.ClientPayloadError",
        "urllib3.ProtocolError",
        "urllib3.TimeoutError",
        "urllib3.MaxRetryError",
        "http.HTTPException",
    }
)
"""Base classes, as the library's name and their own: no answer came, or half of one."""

CALLERS_ERRORS = frozenset(
    {
        "httpx.PoolTimeout",
        "httpx.ProxyError",
        "httpx.UnsupportedProtocol",
        "httpx.LocalProtocolError",
        "httpcore.PoolTimeout",
        "requests.InvalidURL",
        "requests.InvalidHeader",
        "requests.InvalidSchema",
        "requests.MissingSchema",
        "requests.ProxyError",
        "http.InvalidURL",
    }
)
"""Classes below those above, or below OSError, that blame the caller."""

GRPC_FAILURES = frozenset({"UNAVAILABLE", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN", "DATA_LOSS"})
"""The status codes that stand for HTTP's 5xx in Google's table, without UNIMPLEMENTED."""

NOT_IMPLEMENTED = 501
"""The one 5xx that every instance answers alike."""


def instance_failed(error: BaseException) -> bool:
    """Return whether an exception says that the called instance is in trouble.

    >>> instance_failed(ConnectionRefusedError()), instance_failed(TimeoutError()), instance_failed(KeyError("name"))
    (True, True, False)
    """
    names = {f"{kind.__module__.partition('.')[0]}.{kind.__name__}" for kind in type(error).__mro__}
    if "grpc.RpcError" in names:
        code = getattr(error, "code", None)
        return getattr(code() if callable(code) else code, "name", "UNKNOWN") in GRPC_FAILURES
    status = _http_status(error)
    if status is not None:
        return status >= 500 and status != NOT_IMPLEMENTED
    if names & CALLERS_ERRORS:
        return False
    return isinstance(error, OSError | TimeoutError) or not names.isdisjoint(CONNECTION_ERRORS)


def _http_status(error: BaseException) -> int | None:
    """Return the status of the answer that an exception is about: httpx, requests; aiohttp; urllib, tornado."""
    response = getattr(error, "response", None)
    for status in (
        getattr(response, "status_code", None),
        getattr(error, "status", None),
        getattr(error, "code", None),
    ):
        if isinstance(status, int) and 100 <= status <= 599:
            return status
    return None
