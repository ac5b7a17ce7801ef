"""Checks whether the store responds while a service's event loop is blocked, to see if an outage is the cause."""

from __future__ import annotations

import asyncio

from recipes.client.client import Client
from recipes.errors import ClientError, is_outage

POLL_SECONDS = 3.0

TIMEOUT_SECONDS = 2.0


class StorePoll:
    """Reads a key repeatedly. A rejection counts as a response too, so no permission is needed.

    Attributes:
        responds: Whether the store responds. The first response after an outage does not count yet, to give the blocked
            call time to reconnect too.
    """

    responds = False

    async def run(self, client: Client, key: str) -> None:
        """Poll until cancelled."""
        was_down = False
        while True:
            is_down = False
            try:
                await client.get(key, timeout=TIMEOUT_SECONDS)
            except ClientError as error:
                is_down = is_outage(error)
            self.responds = not is_down and not was_down
            was_down = is_down
            await asyncio.sleep(POLL_SECONDS)
