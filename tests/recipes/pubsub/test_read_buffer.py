"""The rule of ``ReadBuffer``, over seeded histories."""

import random

import pytest

from recipes.pubsub.consumer_group.shard_state.read_buffer import MESSAGE_BYTES, ReadBuffer
from tests.recipes.pubsub.backlogs import message

BYTES_MAX = 10 * MESSAGE_BYTES


@pytest.mark.parametrize("seed", range(10))
def test_whole_revisions_leave_in_order_and_reading_pauses_from_full_to_half_empty(seed):
    rng = random.Random(seed)
    buffer = ReadBuffer(BYTES_MAX, 0)
    waiting = []
    for offset in range(1, 200):
        was_full = buffer.is_full
        if not was_full and rng.random() < 0.7:
            size = rng.choice([0, MESSAGE_BYTES])
            waiting.append([message(offset, place=place, size=size) for place in range(rng.randint(1, 3))])
            buffer.add(waiting[-1], offset)
        else:
            wanted = rng.randint(1, 4)
            messages = buffer.take(wanted)
            revisions = [waiting.pop(0) for _ in {one.offset for one in messages}]
            assert messages == [one for revision in revisions for one in revision]
            assert len(messages) >= wanted or not waiting
            assert sum(map(len, revisions[:-1])) < wanted
        held = sum(MESSAGE_BYTES + len(one.value) for revision in waiting for one in revision)
        assert buffer.is_full == (held > BYTES_MAX // 2 if was_full else held >= BYTES_MAX)
