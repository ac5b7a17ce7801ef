"""Addresses and socket options for the TCP connections of the server, the library and ``kvctl``."""

from __future__ import annotations

import errno
import select
import socket
import sys
from collections import deque
from collections.abc import Iterable
from typing import Any

KEEPALIVE_SECONDS = 30
"""Idle time before the first keep-alive probe, and between probes, as in etcd.

NATs and load balancers drop a connection after a few idle minutes, and the system default is two hours.
"""

FAILED_ADDRESSES_MAX = 16

_NO_ROUTE = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.ENETUNREACH})


def addresses_in(entries: Iterable[tuple[Any, ...]]) -> list[str]:
    """Return the distinct IP addresses in a result of ``getaddrinfo``, with the zone of a link-local one."""
    addresses = []
    for *_, (address, _port, *ipv6) in entries:
        zone = ipv6[1] if ipv6 else 0
        addresses.append(f"{address}%{zone}" if zone and "%" not in address else address)
    return list(dict.fromkeys(addresses))


class FailedAddresses:
    """The addresses of one host name that have failed most recently.

    >>> failed = FailedAddresses()
    >>> for address in ("a", "gone", "b", "a"):
    ...     failed.add(address)
    >>> failed.order(["a", "b", "c"])
    ['c', 'b', 'a']
    """

    def __init__(self) -> None:
        self._addresses: deque[str] = deque(maxlen=FAILED_ADDRESSES_MAX)

    def add(self, address: str) -> None:
        """Make an address the last choice."""
        if address in self._addresses:
            self._addresses.remove(address)
        self._addresses.append(address)

    def order(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses with those that have failed at the end, and otherwise in the given order."""
        ranks = {address: rank for rank, address in enumerate(self._addresses)}
        return sorted(addresses, key=lambda address: ranks.get(address, -1))


def connect_progress(error: BaseException) -> int:
    """Rank how far a failed connection attempt came. A rejected certificate says more than a closed port."""
    # Tornado wraps the socket's error, and keeps the original in `real_error`.
    cause = getattr(error, "real_error", None) or error
    if isinstance(cause, OSError) and cause.errno in _NO_ROUTE:
        return 0
    if isinstance(cause, ConnectionRefusedError):
        return 1
    return 2 if isinstance(cause, TimeoutError) else 3


def has_peer_closed(sock: socket.socket) -> bool:
    """Return whether the peer has closed its side of a connection, even if unread bytes precede the end.

    Only Linux is known to report this. Where a system does not, the result is False.
    """
    if sys.platform == "win32":
        return False
    poller = select.poll()
    poller.register(sock.fileno(), getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poller.poll(0))


def configure_tcp(sock: socket.socket) -> None:
    """Turn off Nagle's algorithm and turn on keep-alives. A Unix socket is left unchanged.

    Connections inherit these options from a listening socket.
    """
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # macOS calls the idle time TCP_KEEPALIVE.
    idle = getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", None)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (idle, getattr(socket, "TCP_KEEPINTVL", None)):
            # Older systems lack these options. Windows has had both since Windows 10, version 1709.
            if option is not None:
                sock.setsockopt(socket.IPPROTO_TCP, option, KEEPALIVE_SECONDS)
    except OSError:
        # macOS and Windows reject options once the peer has reset the connection, which the next read reports.
        if sys.platform == "linux":
            raise
