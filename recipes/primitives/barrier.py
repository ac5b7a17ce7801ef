"""A barrier: while it is held, all waiters block.

Its key is ``<name>``, as in the barrier of etcd's Go recipes.
"""

from __future__ import annotations

from datetime import timedelta

from recipes._core.wait_until import wait_until
from recipes._runtime.arguments import check_client, default_owner
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.txn import Put, Version
from recipes.client.types import LeaseLike


class Barrier:
    """A named barrier that blocks waiters until it is released.

    Args:
        client: The client.
        name: The barrier's key, under the client's namespace.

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
        """Hold the barrier, so that waiters block.

        Args:
            lease: A lease or session that releases the barrier when it expires. By default only :meth:`release` does.
            timeout: Deadline in seconds. Defaults to the client's timeout.

        Returns:
            True if this call acquired the barrier, False if it was already held.

        Raises:
            OutcomeUnknownError: the response was lost; check with :meth:`is_held`.
        """
        result = await self._client.txn(
            when=[Version(self._key) == 0], then=[Put(self._key, default_owner(), lease=lease)], timeout=timeout
        )
        return result.succeeded

    async def release(self, *, timeout: float | timedelta | None = None) -> bool:
        """Release the barrier, regardless of who holds it, and wake all waiters.

        Returns:
            Whether the barrier was held.

        Raises:
            OutcomeUnknownError: the response was lost; check with :meth:`is_held`.
        """
        return (await self._client.delete(self._key, timeout=timeout)).deleted > 0

    async def is_held(self, *, timeout: float | timedelta | None = None) -> bool:
        """Return whether the barrier is held."""
        return await self._client.get(self._key, timeout=timeout) is not None

    async def wait(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until the barrier is released. Return immediately if it is not held.

        Args:
            timeout: Seconds to wait. Defaults to no limit.

        Raises:
            TimeoutError: the barrier was not released within the timeout.
        """

        async def look() -> tuple[bool | None, bytes, int]:
            found = await self._client.range(self._key)
            return None if found else True, self._key, found.revision

        await wait_until(
            self._client, look, deletes=True, timeout=timeout, what=f"{self} is still held", recipe="primitives"
        )

    def __repr__(self) -> str:
        return f"Barrier({self.name!r})"
