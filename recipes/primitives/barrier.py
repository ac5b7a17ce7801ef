"""A barrier: while it is up, everybody who comes to it waits.

Its key is ``<name>``, the layout of the barrier of etcd's Go recipes.
"""

from __future__ import annotations

from datetime import timedelta

from recipes._base.arguments import check_client, default_owner
from recipes._core.wait_until import wait_until
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.txn import Put, Version
from recipes.client.types import LeaseLike


class Barrier:
    """A barrier on a name.

    Args:
        client: The client.
        name: The barrier's key, below the client's namespace.

    ::

        maintenance = Barrier(kv, "maintenance")
        await maintenance.hold()        # an operator
        await maintenance.wait()        # workers, before each job; returns after maintenance.release()
    """

    def __init__(self, client: Client, name: str | bytes) -> None:
        self._client = check_client(client)
        self.name = to_text(to_bytes(name))
        self._key = to_bytes(name)
        if not self._key:
            raise ValueError("the name is empty")

    async def hold(self, *, lease: LeaseLike | None = None, timeout: float | timedelta | None = None) -> bool:
        """Put the barrier up.

        Args:
            lease: What it hangs on, as a rule a session: it falls when its holder dies. It stays up until
                :meth:`release` when None.
            timeout: Deadline in seconds; the client's default when None.

        Returns:
            Whether it was down before; somebody else holds it when False.

        Raises:
            OutcomeUnknownError: the answer was lost; :meth:`is_held` tells.
        """
        result = await self._client.txn(
            when=[Version(self._key) == 0], then=[Put(self._key, default_owner(), lease=lease)], timeout=timeout
        )
        return result.succeeded

    async def release(self, *, timeout: float | timedelta | None = None) -> bool:
        """Take the barrier down, whoever put it up: everybody who waits goes on.

        Returns:
            Whether it was up.

        Raises:
            OutcomeUnknownError: the answer was lost; :meth:`is_held` tells.
        """
        return (await self._client.delete(self._key, timeout=timeout)).deleted > 0

    async def is_held(self, *, timeout: float | timedelta | None = None) -> bool:
        """Return whether the barrier is up."""
        return await self._client.get(self._key, timeout=timeout) is not None

    async def wait(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until the barrier is down; return at once when it is.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it was still up.
        """

        async def look() -> tuple[bool | None, bytes, int]:
            found = await self._client.range(self._key)
            return None if found else True, self._key, found.revision

        await wait_until(self._client, look, deletes=True, timeout=timeout, what=f"{self} is still up")

    def __repr__(self) -> str:
        return f"Barrier({self.name!r})"
