"""Finds how much of a topic exceeds a size, from the real sizes of its messages.

The store does not report the size of a range. So publishers read each message once, and sum the sizes in *segments*,
each about a twentieth of the limit, which they share in the topic's policy record. They read the newest messages first
and stop at the limit, so a large backlog is never read.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial

from recipes.client.client import Client
from recipes.pubsub.retention_policy import Segment
from recipes.pubsub.retention_state import RetentionState
from recipes.pubsub.subscriber import PAGE_BYTES, PAGE_MESSAGES, PAGE_MESSAGES_FIRST, to_message

SEGMENTS = 20
"""Segments that a limit is divided into."""


async def measure(client: Client, state: RetentionState, known: Iterable[Segment], keep_bytes: int) -> list[Segment]:
    """Return the size index, extended by the new messages.

    A first segment of size 0 stands for messages that are known to be beyond the limit.

    Args:
        client: The client.
        state: The topic's state.
        known: The recorded index.
        keep_bytes: The limit.
    """
    # Drop the segments that are already trimmed. Also drop any segment whose offset is above the revision of the policy
    # record, because such a segment is from before a reset of the store.
    segments = [one for one in known if state.floor_offset < one[0] < state.policy_revision]
    sizes = await _read_sizes(client, state, segments[-1][0] if segments else 0, keep_bytes)
    if sizes.total() >= keep_bytes:
        segments = [(min(sizes) - 1, 0)]
    for offset, size in sorted(sizes.items()):
        extends_last = segments and 0 < segments[-1][1] < keep_bytes // SEGMENTS
        earlier = segments.pop()[1] if extends_last else 0
        segments.append((offset, earlier + size))
    return segments


def split(segments: Sequence[Segment], keep_bytes: int) -> tuple[int, tuple[Segment, ...]]:
    """Return the highest offset to trim, or 0, and the remaining segments. The newest always remains.

    >>> segments = [(1, 4), (2, 4), (3, 4)]
    >>> split(segments, 6)
    (1, ((2, 4), (3, 4)))
    """
    total = sum(size for _, size in segments)
    through = 0
    for offset, size in segments[:-1]:
        if size and total - size < keep_bytes:
            break
        through = offset
        total -= size
    return through, tuple(one for one in segments if one[0] > through)


async def _read_sizes(client: Client, state: RetentionState, after: int, enough_bytes: int) -> Counter[int]:
    """Return the bytes by offset of the newest messages after an offset. An empty message counts as one byte."""
    read = partial(client.range, state.keys.messages, prefix=True, sort_by="mod", descending=True)
    sizes: Counter[int] = Counter()
    newest = state.revision
    limit = PAGE_MESSAGES_FIRST
    while newest > after and sizes.total() < enough_bytes:
        page = await read(min_mod_revision=after + 1, max_mod_revision=newest, limit=limit)
        # The limit may have split the last batch, so the next page begins with it.
        newest = page[-1].mod_revision if page.more else after
        items = [item for item in page if item.mod_revision > newest]
        for item in items:
            metadata = to_message(state.keys, item)._metadata
            sizes[item.mod_revision] += max(1, len(item.value) + len(metadata))
        page_bytes = sum(len(item.raw_key) + len(item.value) for item in items)
        limit = min(PAGE_MESSAGES, 2 + PAGE_BYTES * len(items) // page_bytes) if items else 4 * limit
    return sizes
