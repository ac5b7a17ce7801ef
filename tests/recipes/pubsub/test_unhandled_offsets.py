"""Which messages at least one of several groups has not handled, over seeded records."""

import random
from types import SimpleNamespace

import pytest

from recipes.pubsub.consumer_group.layout import shard_finder
from recipes.pubsub.consumer_group.losses.lost_messages import unhandled_offsets
from recipes.pubsub.consumer_group.offsets import ShardProgress
from tests.recipes.pubsub.groups import KEYS

OFFSETS = range(1, 30)


def random_progress(rng):
    offset = rng.choice(OFFSETS)
    through = rng.randint(offset, OFFSETS.stop)
    left = tuple(one for one in range(offset + 1, through + 1) if one == offset + 1 or rng.random() < 0.2)
    return ShardProgress(offset, left, through)


def stored(rng, offset):
    key = f"{KEYS.messages}{rng.getrandbits(32):08x}{offset}-00"
    return SimpleNamespace(key=key, raw_key=key.encode(), mod_revision=offset)


@pytest.mark.parametrize("seed", range(10))
def test_offset_is_unhandled_if_the_shard_of_any_group_has_not_handled_it(seed):
    rng = random.Random(seed)
    groups = [[random_progress(rng) for _ in range(shards)] for shards in (1, 2, 2, 4)]
    messages = [stored(rng, offset) for offset in OFFSETS for _ in range(rng.randint(1, 2))]
    expected = {
        item.mod_revision
        for shards in groups
        for item in messages
        if not shards[shard_finder(KEYS, len(shards))(item.raw_key)].has_handled(item.mod_revision)
    }
    assert unhandled_offsets(KEYS, groups, messages) == expected
