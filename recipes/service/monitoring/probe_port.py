"""Opens the port on which the probes are served.

``kvctl serve`` imports this module before the application, so it must not import ``prometheus_client``. That library
reads its environment variables at import, and the application may set them.
"""

from __future__ import annotations

import errno
import re
import socket


class ProbePortError(OSError):
    """The port of the probes cannot be bound."""


def listen(address: int | str) -> socket.socket:
    """Return a listening socket for a ``probes=`` argument.

    Raises:
        ValueError: The address is invalid.
        ProbePortError: The port cannot be bound.
    """
    host, port = parse_address(address)
    is_dual_stack = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family, dualstack_ipv6=is_dual_stack)
    except OSError as error:
        advice = "stop the program that uses it" if error.errno == errno.EADDRINUSE else "check the host"
        # Remove the address that `create_server` appends in parentheses, because the message names it already.
        cause = str(error.strerror).partition(" (")[0]
        message = f"cannot serve the probes at {address}: {cause}; {advice}, or choose another port"
        raise ProbePortError(error.errno, message) from None
    listener.setblocking(False)
    return listener


def parse_address(address: int | str) -> tuple[str, int]:
    """Return the host, which is empty for all interfaces, and the port.

    >>> parse_address(9464), parse_address(":9464"), parse_address("127.0.0.1:9464"), parse_address("[::1]:9464")
    (('', 9464), ('', 9464), ('127.0.0.1', 9464), ('::1', 9464))
    """
    found = re.fullmatch(r"(?:(?:\[(?P<ipv6>.+)\]|(?P<host>[\w.-]*)):)?(?P<port>[0-9]+)", str(address))
    if found is None or not 0 < int(found["port"]) < 2**16:
        raise ValueError(f'probes={address!r}: expected a port such as 9464, or an address such as "127.0.0.1:9464"')
    return found["ipv6"] or found["host"] or "", int(found["port"])
