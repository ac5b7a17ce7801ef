"""The counts of a :class:`~recipes.Limit` in the store. One txn checks and counts a call, without a read before it.

A txn cannot add, but it can compare a key's version, which every put increments. Keys under
``limits.windows/<name>/<period>ms.``, all on shared leases that outlast their window:

- ``<id>.first``: written by the call that opens a window. The value starts with the window's end, in digits of fixed
  width, so that the server can compare it with the time;
- ``<id>.later``: deleted by that call, and written by each further one, so its version counts them;
- ``voided.<mark>.<number>``: fences an attempt whose response was lost, so that it cannot count after its retry;
- ``opened.<time>``: its version counts the windows that were opened in one period, which bounds the number of keys.

The id is a hash of the caller's key, or ``shared.<number>`` for the windows that keys share once a period is full.
Each value ends with a random mark, by which a call recognizes its write after a lost response.
"""

from __future__ import annotations

import math
import secrets
from contextlib import suppress
from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.idempotent_writes import seconds_until
from recipes.client.txn import Delete, Get, Operation, Put, Txn, Value, Version
from recipes.client.types import RangeResult, TxnResult
from recipes.errors import CompactedError, LeaseNotFoundError
from recipes.primitives.keys import LIMIT_WINDOWS

QUOTA_SHARE = 0.1
"""The part of the server's quota that one limit may fill."""

WINDOW_BYTES = 1500
"""The worst-case bytes per window of a period: two keys, plus those of earlier periods that have not expired."""

SHARED_WINDOWS = 1024
"""The number of windows for the keys that find their period full."""

HISTORY_READS_MAX = 20
"""How many of a window's latest calls are searched for a call whose response was lost."""

_TIME_DIGITS = 15


def windows_max(quota_bytes: int) -> int:
    """Return how many windows a limit may open per period."""
    return max(1, int(quota_bytes * QUOTA_SHARE / WINDOW_BYTES))


def _encode_time(seconds: float) -> bytes:
    return b"%0*d" % (_TIME_DIGITS, math.floor(seconds * 1000))


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of one txn.

    Attributes:
        is_allowed: Whether the call was counted.
        rejected_until: For a window without room, its end in cluster time.
    """

    is_allowed: bool = False
    rejected_until: float | None = None

    @property
    def must_share(self) -> bool:
        """Whether the key has no window and may not open one."""
        return not self.is_allowed and self.rejected_until is None


class CountedCall:
    """One call of ``allow``. It uses the key's own window, until :meth:`share`.

    Args:
        name: The limit's name.
        calls: The calls per window.
        per: The length of a window in seconds.
        digest: The hash of the caller's key.

    Attributes:
        is_sharing: Whether it uses a shared window.
    """

    def __init__(self, client: Client, name: str, calls: int, per: float, digest: bytes) -> None:
        self._client = client
        self._calls = calls
        self._per = per
        # The prefix includes the period. Otherwise a limit with a short window would keep resetting the count of one
        # with a long window and the same name.
        self._prefix = f"{LIMIT_WINDOWS}{name}/{round(per * 1000)}ms."
        self._window = self._prefix + digest.hex()
        self._shared = f"{self._prefix}shared.{int.from_bytes(digest) % SHARED_WINDOWS}"
        self._mark = secrets.token_hex(6).encode()
        self._attempts = 0
        # This is the lease of the latest attempt. It is reset to 0 once `_fence` has made sure that the attempt can no
        # longer take effect.
        self._lease_id = 0
        self.is_sharing = False

    @property
    def _fence_key(self) -> str:
        return f"{self._prefix}voided.{self._mark.decode()}.{self._attempts}"

    def share(self) -> None:
        """Switch to the shared window."""
        self._window = self._shared
        self.is_sharing = True

    async def count(self, time: float, lease_id: int, capacity: int, deadline: float) -> Verdict:
        """Count the call if its window has room.

        Args:
            time: The cluster's time.
            lease_id: A lease that lasts for a whole window from ``time``.
            capacity: How many windows may be opened per period.
            deadline: For the request.
        """
        self._attempts += 1
        self._lease_id = lease_id
        is_unfenced = Version(self._fence_key) == 0
        first = f"{self._window}.first"
        later = f"{self._window}.later"
        is_open = Value(first) > _encode_time(time)
        add = Txn([Version(later) < self._calls - 1, is_unfenced], [Put(later, self._mark, lease_id)], [Get(first)])
        opening: list[Operation] = [Put(first, _encode_time(time + self._per) + self._mark, lease_id), Delete(later)]
        if self.is_sharing:
            opening = [Txn([is_unfenced], opening)]
        else:
            opened = f"{self._prefix}opened.{math.floor(time // self._per * self._per * 1000)}"
            if_room = Txn([Version(opened) < capacity, is_unfenced], [*opening, Put(opened, "", lease_id)])
            # Do not open a separate window for this key while the shared window that it hashes to is open, because the
            # key may already have calls counted there.
            opening = [Txn([Value(f"{self._shared}.first") > _encode_time(time)], [], [if_room])]
        result = await self._client.txn([is_open], [add], opening, timeout=seconds_until(deadline))
        while result.responses and isinstance(result.responses[0], TxnResult):
            result = result.responses[0]
        if not result.responses:
            return Verdict()
        if isinstance(result.responses[0], RangeResult):
            return Verdict(rejected_until=int(result.range(0)[0].value[:_TIME_DIGITS]) / 1000)
        return Verdict(is_allowed=True)

    async def _fence(self, deadline: float) -> None:
        """Void the latest attempt. Its puts need its lease, so the fence has to last only as long as that lease."""
        if self._lease_id:
            with suppress(LeaseNotFoundError):
                await self._client.put(self._fence_key, "", lease=self._lease_id, timeout=seconds_until(deadline))
            self._lease_id = 0

    async def was_counted(self, deadline: float) -> bool:
        """Return whether an attempt without a response is known to have been applied. It cannot be applied later."""
        await self._fence(deadline)
        later = f"{self._window}.later"
        found = await self._client.txn(then=[Get(f"{self._window}.first"), Get(later)], timeout=seconds_until(deadline))
        if any(item.value.endswith(self._mark) for item in found.range(0)):
            return True
        item = found.range(1).first
        for _ in range(HISTORY_READS_MAX):
            if item is None or item.value == self._mark or item.version == 1:
                break
            try:
                item = await self._client.get(later, revision=item.mod_revision - 1, timeout=seconds_until(deadline))
            except CompactedError:
                # The history was compacted, so the outcome is unknown. Counting the call again errs on the safe side.
                return False
        return item is not None and item.value == self._mark
