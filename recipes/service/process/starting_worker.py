"""Lets a service wait for unreadable settings while it starts in a worker of an application server.

The start must not fail, because the server would assume a broken release and stop its other workers too. Nor may it
return without the settings, because the server would then send the worker requests. So the worker waits. If it has to
stop waiting, it exits with a status that no server treats as a failed start.
"""

from __future__ import annotations

import asyncio
import math
import sys
from typing import NoReturn

from recipes.client.client import Client
from recipes.client.internals import outage_note
from recipes.client.lease_clock import now
from recipes.service.process.application_server import gunicorn_worker, is_called_by_asgi_server

HEARTBEAT_SECONDS = 0.5
"""How often a waiting worker sends gunicorn a heartbeat. gunicorn's shortest ``--timeout`` is one second."""

GUNICORN_LIFESPAN_SECONDS = 20.0
"""How long to wait in gunicorn's own ASGI worker, which abandons the lifespan and starts serving after 30 s."""


class StartingWorker:
    """Keeps a server's worker alive while a service starts in it. Create it on the thread that starts the service."""

    def __init__(self, *, is_blocking: bool) -> None:
        self._gunicorn = gunicorn_worker()
        # Set a deadline only for an async start in gunicorn's own ASGI worker, which abandons a slow lifespan. A
        # blocking start needs no deadline, because it also blocks the timer with which gunicorn would do that.
        has_limit = not is_blocking and is_called_by_asgi_server(("gunicorn.workers.gasgi.",))
        self._deadline = now() + GUNICORN_LIFESPAN_SECONDS if has_limit else math.inf

    async def keep_alive(self, client: Client) -> None:
        """Send heartbeats during an outage, so that the server does not kill this worker. Return at the deadline."""
        while not self.is_overdue:
            # Send no heartbeat if the start hangs for another reason than an outage, so that gunicorn's timeout still
            # applies.
            if self._gunicorn is not None and outage_note(client):
                self._gunicorn.notify()
            await asyncio.sleep(HEARTBEAT_SECONDS)

    @property
    def is_overdue(self) -> bool:
        """Whether the deadline for waiting, which the server imposes, has passed."""
        return now() >= self._deadline


def exit_worker() -> NoReturn:
    """Exit this worker process from within a blocking start of the service."""
    # Inside a lifespan, the server would catch SystemExit and exit as after a failed start. So also raise SystemExit
    # from an event loop callback, which stops the loop before the server can react.
    if (loop := asyncio._get_running_loop()) is not None:
        loop.call_soon(sys.exit)
    sys.exit()


async def exit_worker_loop() -> None:
    """Exit this worker process from within an async start. It never returns, so that the lifespan does not fail."""
    asyncio.get_running_loop().call_soon(sys.exit)
    await asyncio.Event().wait()
