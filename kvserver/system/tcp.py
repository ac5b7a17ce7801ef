"""Socket options for the TCP connections of the server, the library and ``kvctl``."""

from __future__ import annotations

import socket
import sys

KEEPALIVE_SECONDS = 30
"""Idle time before the first keep-alive probe, and between probes, as in etcd.

NATs and load balancers drop a connection after a few idle minutes, and the system default is two hours.
"""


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
            if option is not None:  # Windows has both since 10, version 1709
                sock.setsockopt(socket.IPPROTO_TCP, option, KEEPALIVE_SECONDS)
    except OSError:
        # macOS and Windows reject options once the peer has reset the connection, which the next read reports.
        if sys.platform == "linux":
            raise
