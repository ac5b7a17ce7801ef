"""Decides how many items a backlog may hold, from what was read about it and about the store. No I/O and no clock.

All backlogs stop growing where the store is *crowded*, which leaves the rest to locks, discovery and settings. Only a
*short* backlog still accepts items there, so that a consumer that keeps up does not suffer from one that is down.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from kvserver.limits import SPACE_GROWTH_SHARE
from recipes._core.store_quota import StoreSpace

CROWDED_SHARE = 0.8
"""The share of the quota at which the store is crowded. One topic may take half of it."""

CEILING_SHARE = 0.85
"""The *ceiling*: from this share on, new dead letters count as a backlog too."""

SHORT_SHARE = 0.0025
"""A backlog is short below this share of the quota."""

KEPT_SHARE = 0.8
"""Handled messages are trimmed beyond this share of their topic's capacity."""

HANDLED_BYTES_MAX = 16 * 1024 * 1024
HANDLED_SHARE = 0.05
"""A service keeps a topic's handled messages up to that size, or up to this share of the quota if that is less."""

BACKLOG_MAX = 1_000_000
"""A topic is full at this many messages, however small they are."""

ITEM_OVERHEAD_BYTES = 300
"""What an item takes in a server's memory besides its key and its value."""

ETCD_PAGE_BYTES = 4096


class Holding(NamedTuple):
    """What a backlog holds: ``items`` messages or jobs, whose mean size is ``item_bytes``, and dead letters."""

    items: int
    item_bytes: int
    dead_bytes: int = 0
    is_read: bool = False  # Its consumers are running.
    # The other fields describe a topic, which keeps up to `messages_kept` messages even if they are handled.
    messages_kept: int | None = None
    declared_count: int = 0  # The `keep_messages` that another program has declared.
    has_declared_age: bool = False
    has_other_bound: bool = False  # A declared size limits it, or a declaration lifts the limit on its count.
    has_groups: bool = True
    awaits_group: bool = False  # It has no groups, and has never dropped a message.
    awaiting_bytes: int = 0  # The size of the other topics of that kind.
    keeps_little: bool = False  # It has a service's lower limit for handled messages.
    is_store_full: bool = False  # The store has just rejected a message.


class Decision(NamedTuple):
    """The backlog is full at ``capacity`` items, and its handled messages are trimmed until ``keep`` items are left."""

    capacity: int
    keep: int = 0


def limit_decision(space: StoreSpace, held: Holding) -> Decision:
    """Return the limits of a backlog.

    >>> queue = Holding(items=100, item_bytes=700)
    >>> [limit_decision(StoreSpace(1_000_000, used), queue).capacity for used in (100_000, 800_000, 840_000)]
    [800, 100, 60]
    """
    cost = item_cost(space, held.item_bytes)
    dead_items = held.dead_bytes // cost if space.used >= space.quota * CEILING_SHARE else 0
    others = space.used - (held.items + dead_items) * cost
    # These may grow beyond the ceiling: messages that must stay, and a consumed backlog if history may fill the store.
    goes_last = held.awaits_group or held.has_declared_age or (held.is_read and space.has_history)
    end = above_ceiling(space, thirds=1) if goes_last else space.quota * CROWDED_SHARE
    room = max(end - others, short_bytes(space))
    if held.messages_kept is None:
        return Decision(max(1, int(room // cost)) - dead_items)
    if held.has_other_bound:
        return Decision(BACKLOG_MAX, held.messages_kept)
    capacity = min(BACKLOG_MAX, max(1, int(min(room, topic_bytes(space)) // cost)))
    capacity = max(capacity, round(held.declared_count / KEPT_SHARE))
    keep = min(held.messages_kept, max(1, int(capacity * KEPT_SHARE)))
    own_limit = topic_bytes(space) * KEPT_SHARE
    # Broadcast topics look as if they awaited a group. They give way once they exceed one topic's limit together.
    gives_way = held.items >= capacity and held.awaiting_bytes + held.items * cost > own_limit
    if held.has_declared_age or (held.awaits_group and not gives_way):
        keep = max(keep, min(held.messages_kept, int(own_limit // cost)))
    elif held.has_groups and (held.items >= capacity or (held.keeps_little and held.is_store_full)):
        keep = min(keep, held.declared_count)
    elif held.has_groups and held.keeps_little:
        keep = min(keep, max(1, handled_bytes(space) // cost))
    return Decision(capacity, keep)


def item_cost(space: StoreSpace, item_bytes: int) -> int:
    """Return the space that an item takes. etcd stores large items in pairs, and gives each pair whole pages."""
    cost = item_bytes + ITEM_OVERHEAD_BYTES
    half_page = ETCD_PAGE_BYTES // 2
    return math.ceil(cost / half_page) * half_page if space.has_history and 2 * cost > half_page else cost


def short_bytes(space: StoreSpace) -> float:
    """Return the size of a short backlog. It falls to 0 above the ceiling, so that no number of them fills kvserver."""
    left = (SPACE_GROWTH_SHARE - space.used / space.quota) / (SPACE_GROWTH_SHARE - CEILING_SHARE)
    return space.quota * SHORT_SHARE * (1 if space.has_history else min(1, max(0, left)))


def topic_bytes(space: StoreSpace) -> float:
    """Return the most that one topic may take."""
    return space.quota * CROWDED_SHARE / 2


def handled_bytes(space: StoreSpace) -> int:
    """Return a service's limit for the handled messages of a topic."""
    return min(HANDLED_BYTES_MAX, int(space.quota * HANDLED_SHARE))


def above_ceiling(space: StoreSpace, thirds: int) -> float:
    """Return the store's size at so many thirds of the way from the ceiling to where it rejects writes."""
    end = 1 if space.has_history else SPACE_GROWTH_SHARE
    return space.quota * (CEILING_SHARE + (end - CEILING_SHARE) * thirds / 3)
