"""What an undo has to know of the keys of recipes, told by their shapes. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence

from kvserver.proto.kv_pb2 import KeyValue
from recipes.client.key_ranges import to_text
from recipes.config.keys import HISTORY
from recipes.inventory.key_classifier import role_of
from recipes.inventory.locks import queue_of
from recipes.jobs.cron.keys import CRON_BOOKKEEPING
from recipes.jobs.queue.keys import CLAIMS, QUEUE_BOOKKEEPING, QUEUE_ITEM_PATTERN
from recipes.primitives.keys import PARTITIONER_BOOKKEEPING
from recipes.pubsub.keys import TOPIC_BOOKKEEPING

_CLAIM = re.compile(f"[./]{CLAIMS}".encode())
"""In the keys that say who works on an item of a queue, or on a run of a timetable."""

_QUEUE_ITEM = re.compile(QUEUE_ITEM_PATTERN.encode())

_BOOKKEEPING = re.compile(
    f"(?<![a-zA-Z0-9])(?:{QUEUE_BOOKKEEPING}|{PARTITIONER_BOOKKEEPING}|{TOPIC_BOOKKEEPING}|{CRON_BOOKKEEPING})"
    f"|{HISTORY}".encode()
)


def is_held(item: KeyValue) -> bool:
    """Return whether a key says who holds something. Its owner has let go, and would never delete it a second time."""
    return bool(item.lease) and (_CLAIM.search(item.key) is not None or queue_of(item.key, item.lease) is not None)


def is_dated(key: bytes) -> bool:
    """Return whether a key's revision has a meaning: it is a message's offset, or a configuration's version."""
    role = role_of(to_text(key))
    return role is not None and (role.part == "messages" or role.rest.startswith(HISTORY[1:]))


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
        return found is not None and found[1] + CLAIMS.encode() + found[2] in leased

    return all(item.lease or is_finished(item.key) or (by_recipe and is_bookkeeping(item.key)) for item in lost)
