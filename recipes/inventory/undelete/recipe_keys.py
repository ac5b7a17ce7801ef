"""What an undo has to know of the keys of recipes, told by their shapes. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from kvserver.proto.kv_pb2 import KeyValue
from recipes.client.key_ranges import to_text
from recipes.inventory.key_classifier import role_of
from recipes.inventory.locks import queue_of

_CLAIM = re.compile(rb"[./]claims/")
"""In the keys that say who works on an item of a queue, or on a run of a timetable."""

_QUEUE_ITEM = re.compile(rb"(.*queues/[^/]+/)(?:(?:ready|delayed)/\d+/\d+|tries)/([^/]+)")

_BOOKKEEPING = re.compile(
    rb"(?<![a-zA-Z0-9])(?:queues/[^/]+/(?:(?:ready|delayed|dead)/\d+|tries|admitted|voided)/|partitions/[^/]+/assignment\Z"
    rb"|topics/[^/]+/[0-9a-f]{8}[^/]+-\d{2,3}\Z|topics\.(?:floor|buckets|groups|dead|dead\.values|revived)/"
    rb"|fires/[^/]+/\d{4}-\d\d-\d\dT|fires\.(?:last|open)/)|@history/"
)


def is_held(item: KeyValue) -> bool:
    """Return whether a key says who holds something. Its owner has let go, and would never delete it a second time."""
    return bool(item.lease) and (_CLAIM.search(item.key) is not None or queue_of(item.key, item.lease) is not None)


def is_dated(key: bytes) -> bool:
    """Return whether a key's revision has a meaning: it is a message's offset, or a configuration's version."""
    role = role_of(to_text(key))
    return role is not None and (role.part == "messages" or role.rest.startswith("history/"))


def is_bookkeeping(key: bytes) -> bool:
    """Return whether recipes move, trim or overwrite such a key in their daily work."""
    return _BOOKKEEPING.search(key) is not None


def is_routine(lost: Sequence[KeyValue], *, by_recipe: bool) -> bool:
    """Return whether a revision destroyed only what goes all day: leased keys, finished items, trimmed records.

    Args:
        lost: What it destroyed.
        by_recipe: Whether it also wrote a key of a recipe's bookkeeping, which no deletion by hand does.
    """
    leased = {item.key for item in lost if item.lease}

    def is_finished(key: bytes) -> bool:
        found = _QUEUE_ITEM.fullmatch(key)
        return found is not None and b"%bclaims/%b" % found.groups() in leased

    return all(item.lease or is_finished(item.key) or (by_recipe and is_bookkeeping(item.key)) for item in lost)
