"""Plans a restore by comparing old key-values with the current store. A restore never deletes keys."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import NamedTuple

from kvserver.proto.kv_pb2 import KeyValue
from recipes.client.client import Client
from recipes.client.pagination import list_range
from recipes.ctl.inventory.reading.leases import lease_ttls
from recipes.ctl.operations.undelete.lost_keys import Loss
from recipes.ctl.operations.undelete.recipe_keys import is_held


class RestoreAction(Enum):
    """What a restore does with a changed key. The value is the display text."""

    DELETED = "deleted, to be restored"
    OVERWRITTEN = "overwritten, to be reverted"
    NEWER = "kept, because written since"
    EXPIRED = "skipped, because the lease has expired"
    RELEASED = "skipped, because a lock or claim cannot be restored"

    @property
    def is_written(self) -> bool:
        """Whether the key gets its old value."""
        return self in (RestoreAction.DELETED, RestoreAction.OVERWRITTEN)


class RestoreStep(NamedTuple):
    """The planned action for one changed key.

    Attributes:
        old: The previous key-value.
        current: The current key-value, or None if the key was deleted.
        action: The action to take.
    """

    old: KeyValue
    current: KeyValue | None
    action: RestoreAction


async def plan_for_loss(client: Client, loss: Loss, *, overwrite: bool = False, as_of: int = 0) -> list[RestoreStep]:
    """Return the plan that undoes one revision."""
    old = {item.key: item for item in loss.items}
    return await make_plan(client, old, overwrite=overwrite, mistake=loss.revision, as_of=as_of)


async def make_plan(
    client: Client, old: Mapping[bytes, KeyValue], *, overwrite: bool = False, mistake: int = 0, as_of: int = 0
) -> list[RestoreStep]:
    """Return a step for each key that was deleted or has a different value, in key order.

    Args:
        client: The client.
        old: The previous key-values.
        overwrite: Revert all changed values.
        mistake: Revert the values written at this revision.
        as_of: The revision to compare with. Defaults to the current one.
    """
    if not old:
        return []
    present, _ = await list_range(client.rpc, min(old), max(old) + b"\0", revision=as_of)
    keys = sorted(key for key, item in old.items() if key not in present or present[key].value != item.value)
    ended = await _ended_leases(client, (old[key].lease for key in keys))

    def action(item: KeyValue, current: KeyValue | None) -> RestoreAction:
        if item.lease in ended:
            return RestoreAction.EXPIRED
        if is_held(item):
            return RestoreAction.RELEASED
        if current is None:
            return RestoreAction.DELETED
        return RestoreAction.OVERWRITTEN if overwrite or current.mod_revision == mistake else RestoreAction.NEWER

    return [RestoreStep(old[key], present.get(key), action(old[key], present.get(key))) for key in keys]


async def _ended_leases(client: Client, leases: Iterable[int]) -> set[int]:
    lives = await lease_ttls(client, leases)
    return {lease for lease, life in lives.items() if not life.granted}
