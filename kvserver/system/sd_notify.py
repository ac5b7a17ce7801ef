"""What a process tells systemd."""

from __future__ import annotations

import logging
import os
import socket
import sys

log = logging.getLogger("kvserver.supervisor")


def tell_ready() -> None:
    """Tell systemd that this process serves, if a unit of ``Type=notify`` started it."""
    if sys.platform == "win32":
        return
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.connect(address)
            sock.send(b"READY=1")
    except OSError as error:
        log.warning("cannot tell the supervisor that this process serves", extra={"error": str(error)})
