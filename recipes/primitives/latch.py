"""A latch that opens when enough has been counted down, for everybody who waits.

Keys: ``<name>/remaining``, a :mod:`counter <recipes.primitives.counter>`; ``<name>/size``, the count on which all users
have to agree; and ``<name>/open``, written in the same txn as the last count, the one key that waiters watch.
"""

from __future__ import annotations

from datetime import timedelta

from recipes._base.arguments import check_client, in_seconds, whole_number
from recipes._core.wait_until import wait_until
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.txn import Put
from recipes.locks.keys import SIZE, queue_prefix
from recipes.locks.wait_rules import agree_on_size
from recipes.primitives.counter import Counter


class CountDownLatch:
    """A latch on a name.

    Args:
        client: The client.
        name: The latch's name, below the client's namespace.
        count: How many times it is counted down until it opens; the same for all users, who are refused otherwise.

    ::

        loaded = CountDownLatch(kv, "import/loaded", 3)
        await loaded.count_down()       # each of three loaders, when it is done
        await loaded.wait()             # whoever needs all of it
    """

    def __init__(self, client: Client, name: str | bytes, count: int) -> None:
        self._client = check_client(client)
        self.name = to_text(to_bytes(name))
        self._base = queue_prefix(name)
        self._open_key = self._base + b"open"
        self._remaining = Counter(client, self._base + b"remaining")
        self.count = whole_number("count", count)

    async def count_down(self, *, timeout: float | timedelta | None = None) -> int:
        """Count down by one, once, also when an answer is lost.

        Returns:
            How many are left; 0 when it is open.

        Raises:
            SizeConflictError: others use the latch with another count.
            OutcomeUnknownError: the deadline passed before it was known whether it counted.
        """
        await agree_on_size(
            self._client, self._base + SIZE.encode(), self.count, f"{self}", timeout=in_seconds(timeout)
        )
        return await self._remaining.change(
            lambda left: max(0, (self.count if left is None else left) - 1),
            along=lambda left: () if left else (Put(self._open_key, ""),),
            timeout=timeout,
        )

    async def remaining(self, *, timeout: float | timedelta | None = None) -> int:
        """Return how many are left; 0 when it is open."""
        item = await self._client.get(self._base + b"remaining", timeout=timeout)
        return self.count if item is None else int(item.text)

    async def wait(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until it is open; return at once when it is.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it was not.
        """

        async def look() -> tuple[bool | None, bytes, int]:
            found = await self._client.range(self._open_key)
            return True if found else None, self._open_key, found.revision

        await wait_until(self._client, look, puts=True, timeout=timeout, what=f"{self} is still closed")

    async def reset(self, *, timeout: float | timedelta | None = None) -> None:
        """Close it, with the whole count before it again; also the way to a different count."""
        await self._client.delete(self._base, prefix=True, timeout=timeout)

    def __repr__(self) -> str:
        return f"CountDownLatch({self.name!r}, {self.count})"
