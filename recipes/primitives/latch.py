"""A countdown latch: it releases all waiters when its count reaches zero.

Keys: ``<name>/remaining``, a :mod:`counter <recipes.primitives.counter>`; ``<name>/size``, the agreed initial count;
and ``<name>/open``, written in the same txn as the last decrement and the only key that waiters watch.
"""

from __future__ import annotations

from datetime import timedelta

from recipes._core.wait_until import wait_until
from recipes._runtime.arguments import check_client, in_seconds, whole_number
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.txn import Put
from recipes.locks.keys import SIZE, queue_prefix
from recipes.locks.wait_rules import agree_on_size
from recipes.primitives.counter import Counter


class CountDownLatch:
    """A named latch that opens after a fixed number of :meth:`count_down` calls.

    Args:
        client: The client.
        name: The latch's name, under the client's namespace.
        count: The initial count. A client that passes a different count is rejected.

    ::

        loaded = CountDownLatch(kv, "import/loaded", 3)
        await loaded.count_down()       # each of three loaders, when it is done
        await loaded.wait()             # any process that needs all the data
    """

    def __init__(self, client: Client, name: str | bytes, count: int) -> None:
        self._client = check_client(client)
        self.name = to_text(to_bytes(name))
        self._base = queue_prefix(name)
        self._open_key = self._base + b"open"
        self._remaining = Counter(client, self._base + b"remaining")
        self.count = whole_number("count", count)

    async def count_down(self, *, timeout: float | timedelta | None = None) -> int:
        """Decrement the count exactly once, even if a response is lost.

        Returns:
            The remaining count, or 0 if the latch is open.

        Raises:
            SizeConflictError: other clients use a different count.
            OutcomeUnknownError: the deadline passed; the count may or may not have been decremented.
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
        """Return the remaining count, or 0 if the latch is open."""
        item = await self._client.get(self._base + b"remaining", timeout=timeout)
        return self.count if item is None else int(item.text)

    async def wait(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until the latch opens. Return immediately if it is already open.

        Args:
            timeout: Seconds to wait. Defaults to no limit.

        Raises:
            TimeoutError: the latch did not open within the timeout.
        """

        async def look() -> tuple[bool | None, bytes, int]:
            found = await self._client.range(self._open_key)
            return True if found else None, self._open_key, found.revision

        await wait_until(
            self._client, look, puts=True, timeout=timeout, what=f"{self} is still closed", recipe="primitives"
        )

    async def reset(self, *, timeout: float | timedelta | None = None) -> None:
        """Close the latch and restore its full count. Afterwards it can also be used with a different count."""
        await self._client.delete(self._base, prefix=True, timeout=timeout)

    def __repr__(self) -> str:
        return f"CountDownLatch({self.name!r}, {self.count})"
