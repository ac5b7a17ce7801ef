"""The index of message sizes by which ``keep_bytes`` trims a topic."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from recipes import Topic
from recipes.pubsub.retention_state import RetentionState
from recipes.pubsub.size_index import measure, split
from tests.recipes.pubsub.groups import KEYS

SEGMENTS = [(10, 100), (20, 100), (30, 100)]


@pytest.mark.parametrize(("keep_bytes", "through"), [(201, 0), (200, 10), (101, 10), (100, 20), (1, 20)])
def test_segment_is_trimmed_only_if_the_later_ones_reach_the_limit(keep_bytes, through):
    assert split(SEGMENTS, keep_bytes) == (through, tuple(one for one in SEGMENTS if one[0] > through))


def test_messages_that_are_known_to_be_beyond_the_limit_are_always_trimmed():
    assert split([(5, 0), *SEGMENTS], keep_bytes=1000) == (5, tuple(SEGMENTS))


@pytest.mark.asyncio
async def test_index_is_extended_by_the_messages_after_its_last_segment(kv):
    topic = Topic(kv, "orders")
    first, second, _ = [await topic.publish(value) for value in ("a" * 10, "b" * 10, "")]
    last = await topic.publish("c" * 10, headers={"tenant": "acme"})
    *_, message = await topic.messages()
    state = Mock(spec=RetentionState, keys=KEYS, floor_offset=0, policy_revision=last, revision=last)
    # These sizes are not the real ones, which shows that known messages are not measured again.
    known = [(first, 1000), (second, 1000)]
    segments = await measure(kv, state, known, keep_bytes=1000)
    assert segments[:2] == known
    assert sum(size for _, size in segments[2:]) == 1 + 10 + len(message._metadata)
    assert segments[-1][0] == last
