"""The start of a service in a worker of an application server, while its settings cannot be read.

A server takes a worker's failed start for a broken release, and stops its other workers too. So the worker waits.
A server takes a start that returns for a success, and sends the worker requests. So a worker that has to stop waiting
exits, with a status that no server takes for a failed start.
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
"""How often a waiting worker reports to gunicorn, whose shortest ``--timeout`` is one second."""

GUNICORN_LIFESPAN_SECONDS = 20.0
"""How long gunicorn's own ASGI worker waits. After 30 seconds, it would abandon the lifespan and serve without it."""


class StartingWorker:
    """This process during one start of a service. Create it on the thread that starts the service."""

    def __init__(self, *, is_blocking: bool) -> None:
        self._gunicorn = gunicorn_worker()
        # A blocking start in a lifespan also blocks the server's timer.
        has_limit = not is_blocking and is_called_by_asgi_server(("gunicorn.workers.gasgi.",))
        self._deadline = now() + GUNICORN_LIFESPAN_SECONDS if has_limit else math.inf

    async def keep_alive(self, client: Client) -> None:
        """Keep the server from killing this worker during an outage. Return when it allows no further waiting."""
        while not self.is_overdue:
            # A start that hangs for another reason is left to gunicorn's timeout.
            if self._gunicorn is not None and outage_note(client):
                self._gunicorn.notify()
            await asyncio.sleep(HEARTBEAT_SECONDS)

    @property
    def is_overdue(self) -> bool:
        """Whether the server allows no further waiting."""
        return now() >= self._deadline


def exit_worker() -> NoReturn:
    """End this process from a blocking start."""
    # In a lifespan, the server catches the exception, and exits as after a failed start. End its loop before it can.
    if (loop := asyncio._get_running_loop()) is not None:
        loop.call_soon(sys.exit)
    sys.exit()


async def exit_worker_loop() -> None:
    """End this process from an async start. The server cancels the caller, whose lifespan thus does not fail first."""
    asyncio.get_running_loop().call_soon(sys.exit)
    await asyncio.Event().wait()
