"""Whose turn it is: when a contender in a queue holds, and what it waits for until then.

A queue is a set of leased keys ordered by create revision (:mod:`recipes.locks.contender`). A lock, the two sides of a
read-write lock and a semaphore differ only in how the keys *before* one's own decide:

- :class:`Exclusive` holds when none of its rivals is before, and waits for the deletion of the nearest: every contender
  for a lock or the writing side, only the writers for the reading side;
- :class:`Permits` holds when fewer than n are before. Those near the front count who leaves
  (:mod:`recipes.locks.countdown`); those far behind sleep until a key some places before their own changes: a holder
  that had to wait writes its key anew when its turn comes;
- :class:`Admission`, of a double barrier, holds when a group that includes it was admitted, and waits for that.

So a release wakes those whose turn it is, and is told to a few more.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

from kvserver.proto.conventions import prefix_end
from recipes.client.client import Client
from recipes.client.txn import Compare, Get, Put, Value, Version
from recipes.client.types import KeyValue, RangeResult
from recipes.errors import OutcomeUnknownError, SizeConflictError

Before: TypeAlias = Sequence[RangeResult | list[KeyValue]]
"""The keys found by each read of :meth:`Exclusive.before`."""

STRIDE_MAX = 16
"""So many waiters of different clients can get their permits at once; as many clients are told of each release."""


@dataclass(frozen=True, slots=True)
class Obstacle:
    """What a contender waits for.

    Attributes:
        key: A key, or the start of a range, relative to the client's namespace.
        range_end: The end of the range; empty for a single key.
        puts: Whether a write counts too, not only a deletion.
        departures: If not 0, the range is the queue, and so many of those before the contender have to leave it.
    """

    key: bytes
    range_end: bytes = b""
    puts: bool = False
    departures: int = 0


UNKNOWN = Obstacle(b"")
"""Data is stored among the contenders, so it takes another look to tell what is in the way."""


class Exclusive:
    """Holds when no rival is before.

    Args:
        rivals: Prefixes of the rivals' keys.

    Attributes:
        places: How many hold at a time.
        stride: How many waiters at the front count who leaves, instead of watching one key.
        announces: Whether a contender that waited writes its key anew when it holds, for those behind it.
        terms: Conditions under which one may join at all.
        reads_queue: Whether :meth:`before` reads the rivals' keys, among which data may be stored.
    """

    places = 1
    stride = 0
    announces = False
    reads_queue = True
    terms: tuple[Compare, ...] = ()

    def __init__(self, *rivals: bytes) -> None:
        self.rivals = rivals

    def before(self, revision: int = 0) -> list[Get]:
        """Return the reads that show who is before: created up to ``revision``, or at all when it is 0."""
        return [newest(prefix, revision, 1) for prefix in self.rivals]

    def obstacle(self, before: Before, token: int) -> Obstacle | None:
        """Return what to wait for, None when it is the contender's turn.

        Args:
            before: The results of the reads of :meth:`before`.
            token: The create revision of the contender's key; 0 when it has not joined.
        """
        nearest = max((item for found in before for item in found), key=_created, default=None)
        return None if nearest is None else Obstacle(nearest.raw_key)

    def behind(self, count: int) -> Obstacle | None:
        """Return what to wait for when so many are before, in a queue where nothing but their number matters."""
        if count < self.places:
            return None
        return Obstacle(self.rivals[0], prefix_end(self.rivals[0]), departures=count - self.places + 1)

    async def settle(self, client: Client, timeout: float) -> None:
        """Make the terms hold, or raise because others have agreed on different ones."""


class Agreed(Exclusive):
    """A turn that depends on a number on which all have to agree.

    Args:
        prefix: The prefix of all keys.
        size: The number.
        size_key: Where it is stored.
        what: What it is for, for messages.
    """

    def __init__(self, prefix: bytes, size: int, size_key: bytes, what: str) -> None:
        super().__init__(prefix)
        self._size = size
        self._size_key = size_key
        self._what = what
        self.terms = (Value(size_key) == str(size),)

    async def settle(self, client: Client, timeout: float) -> None:
        try:
            await agree_on_size(client, self._size_key, self._size, self._what, timeout=timeout)
        except OutcomeUnknownError:
            pass  # the next attempt to join shows whether it was stored


class Permits(Agreed):
    """Holds when fewer than ``size`` are before."""

    announces = True

    def __init__(self, prefix: bytes, size: int, size_key: bytes, what: str) -> None:
        super().__init__(prefix, size, size_key, what)
        self.places = size
        self.stride = min(size, STRIDE_MAX)

    def before(self, revision: int = 0) -> list[Get]:
        return [newest(self.rivals[0], revision, self._size + self.stride)]

    def obstacle(self, before: Before, token: int) -> Obstacle | None:
        (found,) = before
        if len(found) < self._size + self.stride:
            return self.behind(len(found))
        return Obstacle(found[self.stride - 1].raw_key, puts=True)


class Admission(Agreed):
    """Holds when a group that includes the contender was admitted; see :mod:`recipes.primitives.double_barrier`.

    Args:
        prefix: The prefix of all keys.
        size: How many make a group.
        size_key: Where that number is stored.
        what: What it is for, for messages.
        groups: The prefix of the keys of admitted groups.

    Attributes:
        group: The contender's group, once it was admitted: its members' keys were created after the first of these
            revisions, and up to the second.
    """

    reads_queue = False

    def __init__(self, prefix: bytes, size: int, size_key: bytes, what: str, groups: bytes) -> None:
        super().__init__(prefix, size, size_key, what)
        self._groups = groups
        self.group = (0, 0)

    def before(self, revision: int = 0) -> list[Get]:
        # Who has just joined cannot be in a group yet; afterwards it is in the first that reaches its key.
        if not revision:
            return []
        return [Get(group_key(self._groups, revision + 1), range_end=prefix_end(self._groups), limit=1)]

    def obstacle(self, before: Before, token: int) -> Obstacle | None:
        group = before[0][0] if before and before[0] else None
        if group is None:
            return Obstacle(group_key(self._groups, token), prefix_end(self._groups), puts=True)
        self.group = (int(group.text), int(group.raw_key[len(self._groups) :], 16))
        return None


def group_key(groups: bytes, last: int) -> bytes:
    """Return the key of the group whose last member's key was created at revision ``last``; they sort by it.

    >>> group_key(b"b/groups/", 26)
    b'b/groups/000000000000001a'
    """
    return groups + f"{last:016x}".encode()


async def agree_on_size(client: Client, key: bytes, size: int, what: str, *, timeout: float | None = None) -> None:
    """Store a number on which all users of a name must agree, or compare it with the stored one.

    Raises:
        SizeConflictError: another number is stored.
    """
    result = await client.txn(
        when=[Version(key) == 0], then=[Put(key, str(size))], otherwise=[Get(key)], timeout=timeout
    )
    if not result.succeeded and (stored := result.range(0)[0].value) != str(size).encode():
        raise SizeConflictError(
            f"{what} is in use with size {stored.decode(errors='replace')}, not {size}: all must give the same; "
            f"to change it, delete the key {key.decode(errors='replace')!r} while nobody uses it"
        )


def newest(prefix: bytes, revision: int, limit: int) -> Get:
    """Return the read of the keys created last, up to ``revision`` if it is not 0, the newest first; with leases."""
    return Get(prefix, prefix=True, max_create_revision=revision, sort_by="create", descending=True, limit=limit)


def _created(item: KeyValue) -> int:
    return item.create_revision
