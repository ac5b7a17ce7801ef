"""The port of ``serve``. It is bound early to detect errors, but listens only once the process can serve.

A listening port looks ready to load balancers and probes, even while nothing accepts its connections.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tornado.netutil import bind_sockets

from recipes._runtime.loggers import get_logger

logger = get_logger(__name__)


def bind(service: str, address: str, port: int) -> list[socket.socket]:
    """Return a bound socket for each address of a host. The sockets accept no connection until :func:`listen`."""
    with _explaining_errors(service, address, port):
        return [_not_listening(listener) for listener in bind_sockets(port, address)]


def listen(service: str, sockets: Sequence[socket.socket]) -> None:
    """Start listening on the bound sockets. This fails if another program has taken the port in the meantime."""
    for bound in sockets:
        with _explaining_errors(service, *bound.getsockname()[:2]):
            bound.listen()
    logger.info("service %s listens on port %d", service, sockets[0].getsockname()[1])


def _not_listening(listener: socket.socket) -> socket.socket:
    """Replace a listening socket with one that is only bound, because Tornado's ``bind_sockets`` always listens."""
    with listener:
        address = listener.getsockname()
    bound = socket.socket(listener.family)
    try:
        # Set the same options as Tornado. On Windows, SO_REUSEADDR would let two programs listen on one port.
        if os.name != "nt":
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if bound.family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        bound.setblocking(False)
        bound.bind(address)
    except OSError:
        bound.close()
        raise
    return bound


@contextmanager
def _explaining_errors(service: str, address: str, port: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        advice = "stop the program that uses it" if error.errno == errno.EADDRINUSE else "check address="
        where = f"port {port} of {address}" if address else f"port {port}"
        message = f"service {service!r} cannot listen on {where}: {error.strerror}; {advice}, or choose another port"
        raise OSError(error.errno, message) from None
