"""A service's connection to the cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from recipes.client.client import Client

T = TypeVar("T")


class Connection:
    """Owns the client of a service.

    Attributes:
        connect: Returns a new client from the current settings.
    """

    def __init__(self, connect: Callable[[], Client]) -> None:
        self.connect = connect
        self._client: Client | None = None

    @property
    def client(self) -> Client:
        """The service's client. The object stays the same across restarts, so recipes built on it stay valid."""
        if self._client is None:
            self._client = self.connect()
        return self._client

    def per_connection(self, create: Callable[[Client], T]) -> Callable[[], T]:
        """Return a getter for a recipe that is created now, and again whenever a start has replaced the connection."""
        core, recipe = self.client._core, create(self.client)

        def current() -> T:
            nonlocal core, recipe
            if core is not self.client._core:
                recipe, core = create(self.client), self.client._core
            return recipe

        return current

    async def attach(self) -> None:
        """Prepare the client for a service that starts on the running loop."""
        client, fresh = self.client, self.connect()
        if client._core.channel.closed or client._core.config != fresh._core.config:
            await client.close()
            vars(client).update(vars(fresh))

    async def detach(self) -> None:
        """Close the connections of a service that has stopped."""
        await self.client.close()
