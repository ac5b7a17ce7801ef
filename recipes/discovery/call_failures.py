"""Whether an exception says that the called instance is in trouble, for the clients that people call services with.

The exceptions of httpx, aiohttp, grpcio, requests and urllib are recognised by the names of their classes and bases,
not of their modules: no library has to be installed, and forks and vendored copies (httpx2, niquests) work too. A
response with an error status is judged by that: 5xx blames the instance, 4xx the request. A full connection pool, a
wrong URL and the like are the caller's own trouble.
"""

from __future__ import annotations

from http.client import HTTPException

CONNECTION_ERRORS = frozenset(
    {
        "TransportError(RequestError)",  # httpx
        "ConnectError(NetworkError)",  # httpcore
        "ReadError(NetworkError)",
        "WriteError(NetworkError)",
        "ConnectTimeout(TimeoutException)",
        "ReadTimeout(TimeoutException)",
        "WriteTimeout(TimeoutException)",
        "RemoteProtocolError(ProtocolError)",
        "ClientConnectionError(ClientError)",  # aiohttp
        "ClientPayloadError(ClientError)",
        "ProtocolError(HTTPError)",  # urllib3
        "TimeoutError(HTTPError)",
        "MaxRetryError(RequestError)",
    }
)
"""Classes, each with a direct base, which mean that no response came, or half of one."""

CALLERS_ERRORS = frozenset(
    {
        "InvalidHeader(RequestException)",  # requests
        "InvalidSchema(RequestException)",
        "InvalidURL(RequestException)",
        "MissingSchema(RequestException)",
        "ProxyError(ConnectionError)",
        "InvalidURL(HTTPException)",  # http.client
        "LocalProtocolError(ProtocolError)",  # httpx
        "PoolTimeout(TimeoutException)",
        "ProxyError(TransportError)",
        "UnsupportedProtocol(TransportError)",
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
    names = {f"{kind.__name__}({base.__name__})" for kind in type(error).__mro__ for base in kind.__bases__}
    if "RpcError(Exception)" in names and callable(code := getattr(error, "code", None)):
        return getattr(code(), "name", "UNKNOWN") in GRPC_FAILURES
    status = _http_status(error)
    if status is not None:
        return status >= 500 and status != NOT_IMPLEMENTED
    if names & CALLERS_ERRORS:
        return False
    return isinstance(error, OSError | HTTPException) or not names.isdisjoint(CONNECTION_ERRORS)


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
