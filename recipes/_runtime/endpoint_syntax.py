"""The parser of one endpoint, for the library and for both of ``kvctl``'s clients.

An endpoint is ``[http[s]://]HOST[:PORT]`` or ``unix[s]://PATH``. :mod:`recipes._runtime.environment` splits lists of
endpoints, hides their passwords, and resolves ``embedded:PATH``.
"""

from __future__ import annotations

from typing import NamedTuple

from kvserver.system.host_port import is_port, split_host_port
from kvserver.system.lookups import is_ip_address

DEFAULT_PORT = 2379

ENDPOINT_HINT = 'write "host:port", "http://host:port" or "https://host:port"'
"""Follows the error for an invalid endpoint."""

_USES_TLS = {"http": False, "https": True, "unix": False, "unixs": True}


class EndpointParts(NamedTuple):
    """A parsed endpoint. ``socket_path`` is None unless it is a Unix socket."""

    host: str
    port: int
    tls: bool
    socket_path: str | None = None


def parse_endpoint(text: str, *, tls: bool = False, is_lenient: bool = False) -> EndpointParts:
    """Parse an endpoint.

    Args:
        tls: Whether to use TLS if the scheme does not decide that.
        is_lenient: Whether to accept what ``kvctl`` accepts in an endpoint with a port. It ignores an unknown scheme
            and a path, as etcdctl does, and allows an IPv6 address without brackets.

    Raises:
        ValueError: The endpoint is invalid. The message names it.

    >>> parse_endpoint("https://[::1]")
    EndpointParts(host='::1', port=2379, tls=True, socket_path=None)
    """
    scheme, rest = text.split("://", 1) if "://" in text else ("", text)
    scheme = scheme.lower()
    tls = _USES_TLS.get(scheme, tls)
    if scheme in ("unix", "unixs"):
        return EndpointParts("localhost", 0, tls, rest)

    invalid = f"endpoint {text!r} is invalid: {ENDPOINT_HINT}"
    authority, _, path = rest.partition("/")
    host, port = split_host_port(authority)
    if not host or any(character in host for character in "@?#[]"):
        raise ValueError(invalid)
    if ":" in host and not authority.startswith("["):
        host, port = authority.rsplit(":", 1)
        if not (is_lenient and is_ip_address(host)):
            raise ValueError(f"{invalid}, with an IPv6 address in brackets")
    # Ignore nothing in an endpoint without a port. Otherwise a mistake such as "unix:/run/kv.sock" or "http:/a:1" would
    # connect to the host "unix" or "http".
    if not (is_lenient and port):
        if scheme and scheme not in _USES_TLS:
            raise ValueError(f"{invalid}; the scheme {scheme!r} is unknown")
        if path.strip("/"):
            raise ValueError(invalid)
    if port and not is_port(port):
        raise ValueError(f"{invalid}, with a port from 0 to 65535")
    # The zone of an IPv6 address names a network interface, so its letter case matters.
    return EndpointParts(host if "%" in host else host.lower(), int(port or DEFAULT_PORT), tls)
