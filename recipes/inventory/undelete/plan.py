"""What comes back and what stays: keys as they were, compared with the store as it is. Nothing is ever deleted."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import NamedTuple

from kvserver.proto.kv_pb2 import KeyValue
from recipes.client.client import Client
from recipes.client.pagination import list_range
from recipes.inventory.leases import lives_of
from recipes.inventory.undelete.lost_keys import Loss
from recipes.inventory.undelete.recipe_keys import is_held


class Fate(Enum):
    """What becomes of a key that is not as it was; the value says it to people."""

    DELETED = "deleted, to be brought back"
    OVERWRITTEN = "overwritten, to be set back"
    NEWER = "kept, because written since"
    EXPIRED = "left out, because the lease has ended"
    RELEASED = "left out, because a lock or claim cannot be given back"

    @property
    def is_written(self) -> bool:
        """Whether the key gets its old value."""
        return self in (Fate.DELETED, Fate.OVERWRITTEN)


class Reversal(NamedTuple):
    """A key that is not as it was.

    Attributes:
        old: As it was.
        current: As it is, None if it is gone.
        fate: What becomes of it.
    """

    old: KeyValue
    current: KeyValue | None
    fate: Fate


async def plan_for_loss(client: Client, loss: Loss, *, overwrite: bool = False, as_of: int = 0) -> list[Reversal]:
    """Return what undoes one revision."""
    old = {item.key: item for item in loss.items}
    return await make_plan(client, old, overwrite=overwrite, mistake=loss.revision, as_of=as_of)


async def make_plan(
    client: Client, old: Mapping[bytes, KeyValue], *, overwrite: bool = False, mistake: int = 0, as_of: int = 0
) -> list[Reversal]:
    """Return the keys that are gone or have another value, in their order.

    Args:
        client: The client.
        old: The keys as they were.
        overwrite: Set all other values back.
        mistake: Set back the values that were written at this revision.
        as_of: Compare with this revision; the newest when 0.
    """
    if not old:
        return []
    present, _ = await list_range(client.rpc, min(old), max(old) + b"\0", revision=as_of)
    keys = sorted(key for key, item in old.items() if key not in present or present[key].value != item.value)
    ended = await _ended_leases(client, (old[key].lease for key in keys))

    def fate(item: KeyValue, current: KeyValue | None) -> Fate:
        if item.lease in ended:
            return Fate.EXPIRED
        if is_held(item):
            return Fate.RELEASED
        if current is None:
            return Fate.DELETED
        return Fate.OVERWRITTEN if overwrite or current.mod_revision == mistake else Fate.NEWER

    return [Reversal(old[key], present.get(key), fate(old[key], present.get(key))) for key in keys]


async def _ended_leases(client: Client, leases: Iterable[int]) -> set[int]:
    lives = await lives_of(client, leases)
    return {lease for lease, life in lives.items() if not life.granted}
