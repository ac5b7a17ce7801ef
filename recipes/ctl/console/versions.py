"""The version history of a key, back to the last compaction.

Each read returns the key's mod revision, so the previous version is found by reading one revision earlier. If the key
did not exist then, an exponential search finds a revision at which it did, and a binary search finds its deletion. That
takes a few dozen small reads, whereas a watch from the oldest revision would make the servers scan their whole history.
The search can miss a key that existed only briefly, so a watch also replays the recent history.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import dataclass

from recipes._runtime.denied_requests import IfPermitted
from recipes.client.client import Client
from recipes.client.types import KeyValue
from recipes.ctl.operations.undelete.lost_keys import newest_revision, replay
from recipes.errors import CompactedError

VERSIONS = 20
"""Versions per page."""

REPLAYED_REVISIONS_MAX = 30_000
REPLAY_SECONDS_MAX = 3.0
"""The limits for replaying the history with a watch.

``etcd grpc-proxy`` reports no progress, so behind that proxy only the timeout ends the replay.
"""

PROBED_REVISIONS = 8
"""The backward search reads this many revisions one by one, before its steps start to grow."""


@dataclass(frozen=True, slots=True)
class Version:
    """One version of a key.

    Attributes:
        revision: The revision that wrote or deleted the key.
        item: The key-value, or None for a deletion.
    """

    revision: int
    item: KeyValue | None

    @property
    def value(self) -> bytes | None:
        """The value, or None for a deletion."""
        return None if self.item is None else self.item.value


@dataclass(frozen=True, slots=True)
class Versions:
    """A page of a key's versions.

    Attributes:
        found: The versions, newest first.
        more: The revision at which the next page starts, or 0.
        is_compacted: Whether older versions may have been compacted.
    """

    found: tuple[Version, ...]
    more: int = 0
    is_compacted: bool = False


async def read_versions(client: Client, key: bytes, *, revision: int, limit: int = VERSIONS) -> Versions:
    """Return up to ``limit`` versions of a key, starting with the one that was current at ``revision``."""
    found: list[Version] = []
    try:
        while revision > 0:
            item = await client.get(key, revision=revision)
            if len(found) == limit:
                return Versions(tuple(found), revision)
            if item is not None:
                found.append(Version(item.mod_revision, item))
                revision = item.mod_revision - 1
                continue
            deleted = await (_searched_deletion if found else _last_deletion)(client, key, revision)
            if deleted is None:
                break
            found.append(Version(deleted, None))
            revision = deleted - 1
    except CompactedError:
        starts_with_creation = bool(found) and found[-1].item is not None and found[-1].item.version == 1
        return Versions(tuple(found), is_compacted=not starts_with_creation)
    return Versions(tuple(found))


async def readable_revision(client: Client, key: bytes, revision: int) -> int:
    """Return a revision at which a key can be read as it was at ``revision``.

    If ``revision`` is compacted, the result is the oldest remaining revision, provided that the key had not changed by
    then. A compaction keeps each key's current version, however long ago that version was written.

    Raises:
        CompactedError: That version is gone.
    """
    try:
        await client.range(key, revision=revision, count_only=True)
    except CompactedError:
        oldest = await _oldest_revision(client, key, revision)
        kept = await client.get(key, revision=oldest)
        if kept is None or kept.mod_revision > revision:
            raise
        return oldest
    return revision


async def _oldest_revision(client: Client, key: bytes, compacted: int) -> int:
    """Find the revision of the last compaction by binary search, because a read's error does not include it."""
    kept = await newest_revision(client, key)
    while kept - compacted > 1:
        middle = (compacted + kept) // 2
        try:
            await client.range(key, revision=middle, count_only=True)
            kept = middle
        except CompactedError:
            compacted = middle
    return kept


async def _last_deletion(client: Client, key: bytes, revision: int) -> int | None:
    """Return the revision that last deleted a key which is absent at ``revision``, or None if none is found.

    Raises:
        CompactedError: The search reached compacted history without finding a deletion.
    """
    oldest = revision - REPLAYED_REVISIONS_MAX
    try:
        deleted = await _searched_deletion(client, key, revision)
    except CompactedError:
        if replayed := await _replayed_deletion(client, key, oldest, revision):
            return replayed
        raise
    return await _replayed_deletion(client, key, max(oldest, (deleted or 0) + 1), revision) or deleted


async def _replayed_deletion(client: Client, key: bytes, first: int, last: int) -> int | None:
    """Return the revision of a key's last event from ``first`` to ``last``, or None if a watch finds no event there."""
    try:
        # Ignore a denial, because before etcd 3.5.13 the replay needs the permission to read all keys.
        with IfPermitted():
            async with (
                asyncio.timeout(REPLAY_SECONDS_MAX),
                aclosing(replay(client, (key, b""), first, last)) as events,
            ):
                return max([event.kv.mod_revision async for event in events], default=None)
    except CompactedError as error:
        if error.compact_revision < first:
            raise
        return await _replayed_deletion(client, key, error.compact_revision + 1, last)
    except TimeoutError:
        return None
    return None


async def _searched_deletion(client: Client, key: bytes, revision: int) -> int | None:
    alive = await _earlier_generation(client, key, revision)
    return None if alive is None else await _deletion(client, key, alive, revision)


async def _earlier_generation(client: Client, key: bytes, revision: int) -> int | None:
    """Return an earlier revision at which the key existed, or None if the search finds none.

    Raises:
        CompactedError: The search reached compacted history.
    """
    step = 1
    while step < revision:
        if await client.get(key, revision=revision - step) is not None:
            return revision - step
        step += 1 if step < PROBED_REVISIONS else step
    place = revision - step // 2
    while (place := place // 2) > 1:
        if await client.get(key, revision=place) is not None:
            return place
    return None


async def _deletion(client: Client, key: bytes, alive: int, gone: int) -> int:
    """Find the revision that deleted the key, between ``alive`` and ``gone``."""
    while gone - alive > 1:
        middle = (alive + gone) // 2
        if await client.get(key, revision=middle) is None:
            gone = middle
        else:
            alive = middle
    return gone
