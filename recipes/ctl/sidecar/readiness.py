"""Readiness protocol: ``kvctl run`` notifies an enclosing ``kvctl env`` that its instance is registered.

It sends datagrams over loopback, ``<token> <pid> starting`` and ``<token> <pid> ready``. Port and token are in the
environment, so this works through wrapper scripts, as another user, and on a read-only file system.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager

from recipes._runtime.loggers import get_logger
from recipes.discovery.own_address import LOOPBACK

logger = get_logger(__name__)

NOTIFY_VARIABLE = "KVCTL_NOTIFY"


def notify(environ: Mapping[str, str], state: str, pid: str = "") -> None:
    """Report the state of a process, by default this one, to the enclosing ``kvctl env`` if there is one."""
    port, _, token = environ.get(NOTIFY_VARIABLE, "").partition(":")
    if not token:
        return
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(f"{token} {pid or os.getpid()} {state}".encode(), (LOOPBACK, int(port)))
    except (OSError, ValueError, OverflowError) as error:
        logger.warning("cannot report readiness to kvctl env: %s", error)


class ReadinessListener(asyncio.DatagramProtocol):
    """Collects the reports from the program that was started last, and relays them if ``kvctl env`` is nested.

    Attributes:
        is_used: Whether any program has reported; its successors are then expected to.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.is_used = False
        self._environ = environ
        self._port = 0
        self._token = ""
        self._ready: dict[str, bool] = {}

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Receive reports for the duration of the block."""
        with ExitStack() as opened:
            try:
                transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, (LOOPBACK, 0))
            except OSError as error:
                logger.warning("restarts will not wait for kvctl run to register: %s", error)
            else:
                opened.callback(transport.close)
                self._port = transport.get_extra_info("sockname")[1]
            yield

    def next_program(self) -> dict[str, str]:
        """Forget the previous program's reports, and return the variable for the next one."""
        self._token = secrets.token_hex(16)
        self._ready = {}
        return {NOTIFY_VARIABLE: f"{self._port}:{self._token}"} if self._port else {}

    @property
    def is_pending(self) -> bool:
        """Whether an instance is expected and not registered yet."""
        return self.is_used and not (self._ready and all(self._ready.values()))

    def datagram_received(self, data: bytes, addr: object) -> None:
        """Record a report that has the current token."""
        match data.decode(errors="replace").split():
            case [token, pid, state] if token == self._token:
                self.is_used = True
                self._ready[pid] = state == "ready"
                notify(self._environ, state, pid)
