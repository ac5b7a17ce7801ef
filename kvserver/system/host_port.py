"""Splits and joins ``host:port``, for the server, the library and ``kvctl``. An IPv6 address stands in brackets."""

from __future__ import annotations

PORT_MAX = 65535
"""The highest TCP port."""


def split_host_port(address: str) -> tuple[str, str]:
    """Return the host without brackets, and the port as it is written, or "" if there is none. Neither is validated.

    An IPv6 address without brackets has no port.

    >>> [split_host_port(address) for address in ("a:1", "a", ":1", "[::1]:1", "[::1]", "::1")]
    [('a', '1'), ('a', ''), ('', '1'), ('::1', '1'), ('::1', ''), ('::1', '')]
    """
    if address.startswith("[") and address.endswith("]"):
        return address[1:-1], ""
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        return host[1:-1], port
    if not colon or ":" in host:
        return address, ""
    return host, port


def host_of(address: str) -> str:
    """Return the host of an address that may have a port."""
    return split_host_port(address)[0]


def peer_host(peer: str) -> str:
    """Return the IP address in the name of a connection's peer, or "" for a Unix socket.

    >>> peer_host("[::1]:5"), peer_host("unix")
    ('::1', '')
    """
    host, port = split_host_port(peer)
    return host if port else ""


def is_port(text: str) -> bool:
    """Return whether a text is a port number. That includes 0, with which a listener asks for any free port.

    >>> [is_port(text) for text in ("0", "65535", "65536", "-1", "http", "٣", "")]
    [True, True, False, False, False, False, False]
    """
    return text.isascii() and text.isdecimal() and int(text) <= PORT_MAX


def join_host_port(host: str, port: int | str) -> str:
    """Return ``host:port``.

    >>> join_host_port("a", 1), join_host_port("::1", 1)
    ('a:1', '[::1]:1')
    """
    return f"{url_host(host)}:{port}"


def url_host(host: str) -> str:
    """Return a host as it is written in a URL."""
    return f"[{host}]" if ":" in host else host
