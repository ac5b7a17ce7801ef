"""Classify exceptions from common HTTP and gRPC clients as instance failures or caller errors.

Exceptions of httpx, aiohttp, grpcio, requests and urllib are matched by class and base class name, not by module. No
library has to be installed, and forks and vendored copies (httpx2, niquests) work too. Error responses are classified
by status: 5xx is an instance failure, 4xx is not. An exhausted connection pool or an invalid URL is a caller error.
"""

from __future__ import annotations

from http.client import HTTPException

CONNECTION_ERRORS = frozenset(
    {
        # Raised by httpx:
        "TransportError(RequestError)",
        # Raised by httpcore:
        "ConnectError(NetworkError)",
        "ReadError(NetworkError)",
        "WriteError(NetworkError)",
        "ConnectTimeout(TimeoutException)",
        "ReadTimeout(TimeoutException)",
        "WriteTimeout(TimeoutException)",
        "RemoteProtocolError(ProtocolError)",
        # Raised by aiohttp:
        "ClientConnectionError(ClientError)",
        "ClientPayloadError(ClientError)",
        # Raised by urllib3:
        "ProtocolError(HTTPError)",
        "TimeoutError(HTTPError)",
        "MaxRetryError(RequestError)",
    }
)
"""Exception classes, as ``Class(DirectBase)``, that indicate a missing or truncated response."""

CALLER_ERRORS = frozenset(
    {
        # Raised by requests:
        "InvalidHeader(RequestException)",
        "InvalidSchema(RequestException)",
        "InvalidURL(RequestException)",
        "MissingSchema(RequestException)",
        "ProxyError(ConnectionError)",
        # Raised by http.client:
        "InvalidURL(HTTPException)",
        # Raised by httpx:
        "LocalProtocolError(ProtocolError)",
        "PoolTimeout(TimeoutException)",
        "ProxyError(TransportError)",
        "UnsupportedProtocol(TransportError)",
    }
)
"""Subclasses of the classes above, or of OSError, that indicate a caller error."""

GRPC_FAILURES = frozenset({"UNAVAILABLE", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN", "DATA_LOSS"})
"""The gRPC codes that Google maps to HTTP 5xx, except UNIMPLEMENTED."""

NOT_IMPLEMENTED = 501
"""Not an instance failure: every instance would return the same status."""


def instance_failed(error: BaseException) -> bool:
    """Return whether an exception indicates a failure of the called instance.

    >>> instance_failed(ConnectionRefusedError()), instance_failed(TimeoutError()), instance_failed(KeyError("name"))
    (True, True, False)
    """
    names = {f"{kind.__name__}({base.__name__})" for kind in type(error).__mro__ for base in kind.__bases__}
    if "RpcError(Exception)" in names and callable(code := getattr(error, "code", None)):
        return getattr(code(), "name", "UNKNOWN") in GRPC_FAILURES
    status = _http_status(error)
    if status is not None:
        return status >= 500 and status != NOT_IMPLEMENTED
    if names & CALLER_ERRORS:
        return False
    return isinstance(error, OSError | HTTPException) or not names.isdisjoint(CONNECTION_ERRORS)


def _http_status(error: BaseException) -> int | None:
    """Return the HTTP status carried by an exception of httpx, requests, aiohttp, urllib or tornado."""
    response = getattr(error, "response", None)
    for status in (
        getattr(response, "status_code", None),
        getattr(error, "status", None),
        getattr(error, "code", None),
    ):
        if isinstance(status, int) and 100 <= status <= 599:
            return status
    return None
