"""The version history of a key, back to the last compaction.

Each read at a revision returns the mod revision, so the previous version is read just before that. Where the key did
not exist, an exponential search finds an earlier generation and a binary search finds the deletion. That takes a few
dozen small reads, whereas a watch from the oldest revision would make the servers scan their whole history. An old,
short-lived generation may be missed.
"""

from __future__ import annotations

from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.types import KeyValue
from recipes.errors import CompactedError

VERSIONS = 20
"""Versions per page."""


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
            alive = await _earlier_generation(client, key, revision)
            if alive is None:
                break
            deleted = await _deletion(client, key, alive, revision)
            found.append(Version(deleted, None))
            revision = deleted - 1
    except CompactedError:
        return Versions(tuple(found), is_compacted=True)
    return Versions(tuple(found))


async def _earlier_generation(client: Client, key: bytes, revision: int) -> int | None:
    """Return an earlier revision at which the key existed, or None if the search finds none.

    Raises:
        CompactedError: The search reached compacted history.
    """
    step = 1
    while step < revision:
        if await client.get(key, revision=revision - step) is not None:
            return revision - step
        step *= 2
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
