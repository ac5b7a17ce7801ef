"""What the HTTP adapters share: where an attempt goes, and which requests and statuses the policy treats specially.

When the caller receives a response, after which the call cannot be retried, depends on the library:

- httpx reads the whole body first if the response has a ``Content-Length`` of up to 1 MiB. Otherwise, and with
  ``stream()`` or ``stream=True``, the caller receives the response as soon as its headers have arrived.
- requests reads the whole body first, except with ``stream=True`` and for a redirect.
- aiohttp reads the whole body first if it is uncompressed and has a ``Content-Length`` that fits the read buffer. It
  waits at most half a second for such a body. The caller receives any other response as soon as its headers have
  arrived.
- Tornado reads the whole body first, unless the request has a ``streaming_callback`` or a ``header_callback``.
"""

from __future__ import annotations

import errno
import socket
from functools import lru_cache
from traceback import walk_tb
from typing import NamedTuple
from urllib.parse import urlsplit

from recipes._runtime.instance import Instance
from recipes.discovery.routing.failures import Failure, causes
from recipes.discovery.routing.retry_policy import Attempts

BUFFERED_BYTES_MAX = 1024 * 1024
"""A response that declares at most this length is read within the attempt, so a truncated body can be retried."""

IDEMPOTENT_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
"""The idempotent HTTP methods, from RFC 9110, section 9.2.2."""

FAILURE_STATUSES = frozenset({502, 503, 504})
"""The HTTP statuses that count toward ejection."""

PROXY_CREDENTIALS_HEADER = "Proxy-Authorization"
"""Removed from calls to instances, which bypass the proxy that would consume it."""

TLS_SCHEMES = frozenset({"https", "wss", "grpcs"})
PLAIN_SCHEMES = frozenset({"", "http", "ws", "grpc", "h2c", "tcp"})
"""An address with a scheme that is in neither set gets no request, because that scheme may demand encryption."""

_WITH_TLS = {"http": "https", "ws": "wss"}


class Target(NamedTuple):
    """Where an attempt connects to.

    Attributes:
        is_registered: False if the URL names another port than the one that the instance registered.
    """

    scheme: str
    host: str
    port: int
    is_registered: bool = True


class HttpCall(Attempts):
    """The attempts of an HTTP request. Each adapter's subclass classifies the exceptions of its library."""

    __slots__ = ()

    def target(self, instance: Instance, scheme: str, port: int | None) -> Target:
        """Return where this attempt goes, given the scheme and the port of the request's URL."""
        try:
            target = find_target(instance.address, scheme, port)
        except ValueError as error:
            self.known_failure = Failure.CONNECT_FAILED
            raise self.unavailable(f"the registered address {instance.address!r} is not usable: {error}") from None
        self.is_counted = target.is_registered
        return target

    def upload_failed(self, error: Exception) -> None:
        """Note that the request body raised. Its error may look like any of the library's own."""
        self.known_failure = Failure.UPLOAD_FAILED


@lru_cache(maxsize=1024)
def find_target(address: str, scheme: str, port: int | None) -> Target:
    """Combine an instance's address with the scheme and port of a URL. TLS is used if either asks for it.

    >>> find_target("https://[::1]:8443/", "http", None)
    Target(scheme='https', host='::1', port=8443, is_registered=True)
    >>> find_target("10.0.0.5:8000", "http", 9090)
    Target(scheme='http', host='10.0.0.5', port=9090, is_registered=False)

    Raises:
        ValueError: The address has no host, an invalid port or an unknown scheme.
    """
    registered = urlsplit(address if "//" in address else f"//{address}")
    if not registered.hostname:
        raise ValueError("expected HOST:PORT")
    if registered.scheme not in TLS_SCHEMES | PLAIN_SCHEMES:
        raise ValueError("expected the scheme http or https, or none")
    if port == _default_port(scheme):
        # Treat an explicit default port, such as 80 for http, as no port. httpx removes such a port from the URL before
        # the transport gets the request, and the other HTTP libraries should be routed in the same way.
        port = None
    if port and registered.port and port != registered.port:
        return Target(scheme, registered.hostname, port, is_registered=False)
    if registered.scheme in TLS_SCHEMES:
        scheme = _WITH_TLS.get(scheme, scheme)
    return Target(scheme, registered.hostname, registered.port or port or _default_port(scheme))


def _default_port(scheme: str) -> int:
    return 443 if scheme in TLS_SCHEMES else 80


def connect_failure(error: BaseException) -> Failure:
    """Classify an error that is known to have happened while connecting."""
    codes = {cause.errno for cause in causes(error) if isinstance(cause, OSError)}
    return Failure.POOL_FULL if codes & {errno.EMFILE, errno.ENFILE} else Failure.CONNECT_FAILED


def raised_in(error: BaseException | None, *functions: str) -> bool:
    """Return whether an error passed through a function whose qualified name ends with one of these.

    For libraries that raise the same exception in different phases of a request.
    """
    if error is None:
        return False
    return any(frame.f_code.co_qualname.endswith(functions) for frame, _ in walk_tb(error.__traceback__))


def is_short(content_length: str | None, bytes_max: int = BUFFERED_BYTES_MAX) -> bool:
    """Return whether a ``Content-Length`` header allows reading the body within the attempt."""
    return content_length is not None and content_length.isdecimal() and int(content_length) <= bytes_max


def is_unknown_host(error: BaseException) -> bool:
    """Return whether an error was caused by a failed DNS lookup."""
    return any(isinstance(cause, socket.gaierror) for cause in causes(error))
