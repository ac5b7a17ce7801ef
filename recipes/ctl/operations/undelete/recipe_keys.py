"""Recognizes the recipe keys that a restore must treat specially. No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence

from kvserver.proto.kv_pb2 import KeyValue
from recipes.client.key_ranges import to_text
from recipes.config.keys import HISTORY, READERS
from recipes.ctl.inventory.reading.key_classifier import role_of
from recipes.jobs.cron.keys import CRON_BOOKKEEPING
from recipes.jobs.queue.keys import CLAIMS, PAUSED, QUEUE_BOOKKEEPING, QUEUE_ITEM_PATTERN
from recipes.jobs.schedules.keys import SCHEDULE_BOOKKEEPING
from recipes.locks.keys import queue_of
from recipes.primitives.keys import PARTITIONER_BOOKKEEPING
from recipes.pubsub.keys import TOPIC_BOOKKEEPING
from recipes.service.keys import RUNTIME_BOOKKEEPING

_CLAIM = re.compile(f"[./]{CLAIMS}".encode())
"""Matches claims on queue items and cron runs."""

_QUEUE_ITEM = re.compile(QUEUE_ITEM_PATTERN.encode())

_BOOKKEEPING = re.compile(
    f"(?<![a-zA-Z0-9])(?:{QUEUE_BOOKKEEPING}|{PARTITIONER_BOOKKEEPING}|{TOPIC_BOOKKEEPING}|{CRON_BOOKKEEPING}"
    f"|{RUNTIME_BOOKKEEPING}|{SCHEDULE_BOOKKEEPING})|{HISTORY}|{READERS}".encode()
)


def is_held(item: KeyValue) -> bool:
    """Return whether a key is a lock or a claim. Its owner has released it and would never delete it again."""
    return bool(item.lease) and (_CLAIM.search(item.key) is not None or queue_of(item.key, item.lease) is not None)


def is_dated(key: bytes) -> bool:
    """Return whether a key's revision is significant: a message's offset or a configuration's version."""
    role = role_of(to_text(key))
    return role is not None and (role.part == "messages" or role.rest.startswith(HISTORY[1:]))


def is_bookkeeping(key: bytes) -> bool:
    """Return whether recipes move, trim or overwrite this key in normal operation."""
    return _BOOKKEEPING.search(key) is not None


def is_routine(lost: Sequence[KeyValue], *, by_recipe: bool) -> bool:
    """Return whether a revision only destroyed transient keys: leased keys, acked items, trimmed records or a pause.

    Args:
        lost: The destroyed key-values.
        by_recipe: Whether the revision also wrote a bookkeeping key, which a manual deletion never does.
    """
    if len(lost) == 1 and (role := role_of(to_text(lost[0].key))) is not None and role.part == PAUSED:
        return True
    # Deletions of configuration readers' records are routine, because a process removes its record whenever it stops or
    # applies a change.
    if lost and all(READERS.encode() in item.key for item in lost):
        return True
    leased = {item.key for item in lost if item.lease}

    def is_finished(key: bytes) -> bool:
        found = _QUEUE_ITEM.fullmatch(key)
        return found is not None and found[1] + CLAIMS.encode() + found[2] in leased

    return all(item.lease or is_finished(item.key) or (by_recipe and is_bookkeeping(item.key)) for item in lost)
