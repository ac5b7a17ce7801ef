"""A live catalog that runs only while in use. Its watch receives every write, a cost an idle console should avoid.

To find the alerts, the console scans the keys once. It then watches them and counts backlogs until ten minutes after
the last page view. The first load of the overview or the locks therefore takes longer.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from recipes.client.client import Client
from recipes.client.retry import is_transient
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.errors import ClientError

IDLE_SECONDS = 600.0
"""The catalog stops this long after its last use."""

FIRST_SECONDS = 0.5
"""How long a page waits for the initial scan before showing incomplete results."""


class OnDemandCatalog:
    """Starts and stops one session's live catalog.

    Args:
        client: The session's client.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._live: LiveCatalog | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._idle: asyncio.TimerHandle | None = None

    async def current(self) -> LiveCatalog:
        """Return the live catalog. Start a new one if none is running or the user has lost a permission."""
        if self._live is not None:
            try:
                await self._live.check_access()
            except ClientError as error:
                # Keep the catalog after a transient error, because the catalog reports outages itself.
                if not is_transient(error):
                    self._stop()
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            # A task that ended without being cancelled has hit a bug. Raise its error; the next call then starts a new
            # catalog.
            if not task.cancelled():
                self._stop()
                task.result()
        live = self._live
        if live is None:
            live = LiveCatalog(self._client)
            self._live = live
            self._tasks.append(asyncio.create_task(live.run(), name="console-survey"))
        if self._idle is not None:
            self._idle.cancel()
        self._idle = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._stop)
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_SECONDS):
                await live.tried.wait()
        return live

    def _stop(self) -> None:
        self._live = None
        if self._idle is not None:
            self._idle.cancel()
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Stop the catalog."""
        self._stop()
        if self._tasks:
            await asyncio.wait(self._tasks)
