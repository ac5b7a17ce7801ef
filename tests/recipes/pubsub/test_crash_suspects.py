"""The rule of ``CrashSuspects``, over seeded histories."""

import random

import pytest

from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.shard_state.attempt_counts import AttemptCounts
from recipes.pubsub.consumer_group.shard_state.crash_suspects import CrashSuspects
from tests.recipes.pubsub.backlogs import OWNER, messages


@pytest.mark.parametrize("seed", range(5))
def test_attempt_is_stored_before_it_starts_although_commits_overlap_and_fail(seed):
    rng = random.Random(seed)
    record = ShardProgress(0, owner=OWNER)
    suspects = CrashSuspects(record, AttemptCounts(record, 1))
    written = stored = suspects.record(releases=False)[0]
    for message in messages(30):
        suspects.mark(message, is_revived=False)
        suspects.isolate([message])
        while not suspects.may_start:
            assert suspects.must_be_stored
            if rng.random() < 0.5:
                suspects.stored()
                stored = written
            written = suspects.record(releases=False)[0]
        assert (suspects.start(), stored) == ([message], {message.id: 1})
        suspects.end_call(message.id)
