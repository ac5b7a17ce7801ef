"""Decides how many items a backlog may hold, from what was read about it and about the store. No I/O and no clock.

All backlogs stop growing once the store is *crowded* (80% full), which leaves the rest for locks, discovery and
settings. Only a *short* backlog still accepts items then, so that a consumer that keeps up is not blocked by the
backlog of one that is down.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from kvserver.limits import SPACE_GROWTH_SHARE
from recipes._core.store_quota import StoreSpace

CROWDED_SHARE = 0.8
"""The store counts as crowded once this share of its quota is used. One topic may take half of that share."""

CEILING_SHARE = 0.85
"""The *ceiling*: from this share on, new dead letters count as a backlog too."""

SHORT_SHARE = 0.0025
"""A backlog counts as short while it takes less than this share of the quota."""

KEPT_SHARE = 0.8
"""Handled messages are trimmed once a topic exceeds this share of its capacity."""

HANDLED_BYTES_MAX = 16 * 1024 * 1024
HANDLED_SHARE = 0.05
"""A service keeps handled messages up to ``HANDLED_BYTES_MAX`` per topic, or this share of the quota if less."""

BACKLOG_MAX = 1_000_000
"""A topic is full at this many messages, however small they are."""

ITEM_OVERHEAD_BYTES = 300
"""The memory that a server needs for an item, in addition to its key and its value."""

ETCD_PAGE_BYTES = 4096


class Holding(NamedTuple):
    """The contents of a backlog: ``items`` messages or jobs with the mean size ``item_bytes``, and dead letters."""

    items: int
    item_bytes: int
    dead_bytes: int = 0
    # This is True if the backlog's consumers are running.
    is_read: bool = False
    # The remaining fields apply only to a topic. `messages_kept` is the number of messages that the topic retains even
    # after they are handled, or None if the backlog is not a topic.
    messages_kept: int | None = None
    declared_count: int = 0  # The `keep_messages` that another program has declared.
    has_declared_age: bool = False
    # This is True if a program has declared a size limit, or has removed the limit on the number of messages.
    has_other_bound: bool = False
    has_groups: bool = True
    # This is True if the topic has no consumer groups and has never dropped a message. Such a topic may be holding its
    # messages for a first group that has not subscribed yet.
    awaits_group: bool = False
    # These are the sizes of the other topics that may be waiting for their first group.
    awaiting_sizes: Sequence[int] = ()
    # This is True if the topic keeps only as many handled messages as fit into `handled_bytes`, a service's limit.
    keeps_little: bool = False
    # This is True if the store has just rejected a message for lack of space.
    is_store_full: bool = False


class Decision(NamedTuple):
    """A backlog's limits. It is full at ``capacity`` items, and handled messages are trimmed down to ``keep`` items."""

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
    # Most backlogs stop growing when the store is crowded, but two kinds may grow beyond the ceiling. The first is a
    # topic that must keep its messages, for its first group or for a declared age. The second is a backlog with running
    # consumers on a store whose usage includes history, as on etcd, because much of that usage may not be live data.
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
    # Broadcast topics look as if they awaited a group, and would be refused forever. So in a store without room, all
    # such topics share the limit of one topic, and those that exceed their max-min fair share are trimmed.
    size = held.items * cost
    gives_way = held.items >= capacity and size + sum(min(size, other) for other in held.awaiting_sizes) > own_limit
    if held.has_declared_age or (held.awaits_group and not gives_way):
        keep = max(keep, min(held.messages_kept, int(own_limit // cost)))
    elif held.has_groups and (held.items >= capacity or (held.keeps_little and held.is_store_full)):
        keep = min(keep, held.declared_count)
    elif held.has_groups and held.keeps_little:
        keep = min(keep, max(1, handled_bytes(space) // cost))
    return Decision(capacity, keep)


def item_cost(space: StoreSpace, item_bytes: int) -> int:
    """Return the space that an item takes in the store. etcd packs large items in pairs, each pair on whole pages."""
    cost = item_bytes + ITEM_OVERHEAD_BYTES
    half_page = ETCD_PAGE_BYTES // 2
    return math.ceil(cost / half_page) * half_page if space.has_history and 2 * cost > half_page else cost


def short_bytes(space: StoreSpace) -> float:
    """Return the size up to which a backlog counts as short.

    On kvserver it shrinks to 0 above the ceiling, so that many short backlogs together cannot fill the store.
    """
    left = (SPACE_GROWTH_SHARE - space.used / space.quota) / (SPACE_GROWTH_SHARE - CEILING_SHARE)
    return space.quota * SHORT_SHARE * (1 if space.has_history else min(1, max(0, left)))


def least_credit(space: StoreSpace) -> float:
    """Return how many bytes a producer may write between two checks, however full the store is."""
    return space.quota * SHORT_SHARE / 2


def topic_bytes(space: StoreSpace) -> float:
    """Return the most bytes that one topic may take."""
    return space.quota * CROWDED_SHARE / 2


def handled_bytes(space: StoreSpace) -> int:
    """Return how many bytes of handled messages a service keeps in a topic."""
    return min(HANDLED_BYTES_MAX, int(space.quota * HANDLED_SHARE))


def above_ceiling(space: StoreSpace, thirds: int) -> float:
    """Return a store size that lies ``thirds``/3 of the way from the ceiling to the size at which writes fail."""
    end = 1 if space.has_history else SPACE_GROWTH_SHARE
    return space.quota * (CEILING_SHARE + (end - CEILING_SHARE) * thirds / 3)
