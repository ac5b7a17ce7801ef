"""A service's registration: finding its address, and draining it before the server closes its port.

uvicorn and gunicorn stop accepting connections as soon as they get SIGTERM, before any shutdown hook of the application
runs. So the announcer puts its own handler in front of theirs, drains, and only then passes the signal on.
"""

from __future__ import annotations

import asyncio
import math
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Literal

from recipes._base.callables import run_in_background
from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes.client.client import Client
from recipes.client.concurrency import is_gevent_patched
from recipes.client.forking import Origin, keep, register_after_fork
from recipes.client.lease_clock import now
from recipes.discovery.network_check import NetworkCheck
from recipes.discovery.own_address import join_host_port, routable_host
from recipes.discovery.shared_registration import SharedRegistration
from recipes.service.gunicorn_master import GunicornMaster

logger = get_logger(__name__)

LEAVE_SECONDS = 1.0
"""How long the shutdown waits to hand over the record if there is no drain period."""

MASTER_POLL_SECONDS = 0.1

Cause = Literal["call", "sigterm", "stop"]
"""What starts the draining: ``drain()``, the signal, or a stop that neither preceded."""


class Announcer:
    """Keeps a service registered while it runs.

    Args:
        create: Returns an unopened registration for a client and an address.
        address: The instance's address; empty to use this machine's with ``port``.
        port: The instance's port.
        drain: Seconds between marking the instance as draining and closing its port.
    """

    def __init__(
        self, create: Callable[[Client, str], SharedRegistration], address: str, port: int, drain: float
    ) -> None:
        self._create = create
        self._address = address
        self._port = port
        self._drain = drain
        self.registration: SharedRegistration | None = None
        self._opening: asyncio.Task[None] | None = None
        self._draining: asyncio.Task[None] | None = None
        self._interceptor: SigtermInterceptor | None = None
        self._master: GunicornMaster | None = None
        register_after_fork(self)

    def after_fork(self) -> None:
        """Leave the registration to the parent."""
        keep((self.registration, self._opening, self._draining))
        self.registration = self._opening = self._draining = None

    def start(self, client: Client) -> None:
        """Register in the background."""
        self._draining = None
        self._master = GunicornMaster()
        self._opening = start_detached(self._open(client), name="recipes-announce")

    async def _open(self, client: Client) -> None:
        address = self._address or join_host_port(await routable_host(client), self._port)
        self.registration = self._create(client, address)
        await self.registration.open()

    def intercept_sigterm(self, loop: asyncio.AbstractEventLoop) -> None:
        """Drain before the current SIGTERM handler runs. Call it on the thread that starts the service."""
        if self._drain and self._opening is not None:
            self._interceptor = SigtermInterceptor.install(loop, self)

    def restore_sigterm(self) -> None:
        """Undo :meth:`intercept_sigterm`."""
        if self._interceptor is not None:
            self._interceptor.uninstall()
            self._interceptor = None

    def drain(self, cause: Cause = "call") -> asyncio.Task[None]:
        """Start draining, unless that has begun; return the task that ends when the port may be closed."""
        if self._draining is None:
            self._draining = asyncio.create_task(self._leave_and_wait(cause), name="recipes-drain")
        return self._draining

    async def _leave_and_wait(self, cause: Cause) -> None:
        if self._opening is not None:
            self._opening.cancel()
        registration = self.registration
        if registration is None:
            return
        was_listed = registration.registrations > 0 or registration.session is not None
        is_replaced = cause != "call" and await self._is_replaced(self._drain if cause == "sigterm" else 0)
        with suppress(TimeoutError):  # the deadline also bounds the wait for an unreachable cluster
            async with asyncio.timeout(self._drain or LEAVE_SECONDS):
                stays_up = await registration.leave(is_replaced=is_replaced)
                if is_replaced or (stays_up and cause == "stop"):  # waiting would only delay the next worker
                    return
                if was_listed and self._drain and not await _is_port_closed(registration.instance.address):
                    await asyncio.Future()

    async def _is_replaced(self, seconds: float) -> bool:
        """Return whether gunicorn's master keeps listening for this long, while new workers start.

        One check is not enough: systemd signals the workers and the master simultaneously.
        """
        deadline = now() + seconds
        while self._master is not None and self._master.is_listening():
            if now() >= deadline:
                return True
            await asyncio.sleep(MASTER_POLL_SECONDS)
        return False

    async def stop(self) -> None:
        """Drain, unless that has happened or the port is closed already, and deregister."""
        if self._opening is None:
            return
        try:
            await self.drain("stop")
        finally:
            registration, self.registration, self._opening = self.registration, None, None
            if registration is not None:
                await registration.close()


async def _is_port_closed(address: str) -> bool:
    """Return whether the port refuses connections. Other failures prove nothing: it may be busy, or behind NAT."""
    try:
        await NetworkCheck("tcp", address, math.inf).problem()
    except (OSError, ValueError) as error:
        return isinstance(error, ConnectionRefusedError)
    return False


class SigtermInterceptor:
    """A SIGTERM handler that drains, and then calls the handler it replaced.

    Further signals are ignored meanwhile: systemd and the server's master process each send one.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, announcer: Announcer) -> None:
        self._loop = loop
        self._announcer = announcer
        self._origin = Origin()
        self._previous = signal.getsignal(signal.SIGTERM)
        self._is_draining = self._is_drained = False

    @classmethod
    def install(cls, loop: asyncio.AbstractEventLoop, announcer: Announcer) -> SigtermInterceptor | None:
        """Install an interceptor where the signal can be delayed, and return it."""
        interceptor = cls(loop, announcer)
        previous = interceptor._previous
        # Handlers of loop.add_signal_handler() run through the wakeup fd; what is installed is only a placeholder.
        is_placeholder = "sighandler" in getattr(previous, "__name__", "")
        if threading.current_thread() is not threading.main_thread() or is_placeholder:
            logger.info("SIGTERM cannot be delayed here: call drain() before closing the port")
            return None
        if previous is None or previous is signal.SIG_IGN:
            return None
        signal.signal(signal.SIGTERM, interceptor)
        return interceptor

    def uninstall(self) -> None:
        """Restore the previous handler, unless the application has installed another one since."""
        self._is_drained = True
        previous = self._previous
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is self:
            signal.signal(signal.SIGTERM, previous)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._is_drained or self._origin.is_parent or self._loop.is_closed():
            if callable(self._previous):
                self._previous(number, frame)
            else:
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
        elif not self._is_draining:
            self._is_draining = True
            self._loop.call_soon_threadsafe(self._drain_and_resend)

    def _drain_and_resend(self) -> None:
        run_in_background(self._announcer.drain("sigterm")).add_done_callback(self._resend)

    def _resend(self, _: object) -> None:
        if self._is_drained:
            return
        self._is_drained = True
        if is_gevent_patched():  # a thread's ident is that of a greenlet, and the handler must not run in this callback
            from recipes.client.gevent_loops import spawn

            spawn(signal.raise_signal, signal.SIGTERM)
        elif hasattr(signal, "pthread_kill"):  # interrupts the system call in which the main thread may be blocked
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        else:
            signal.raise_signal(signal.SIGTERM)
