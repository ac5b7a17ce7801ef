"""The rule of ``AttemptCounts``, over seeded histories."""

import random
from collections import Counter

from recipes.pubsub.consumer_group.offsets import Failure, ShardProgress
from recipes.pubsub.consumer_group.shard_state.attempt_counts import AttemptCounts
from tests.recipes.pubsub.backlogs import messages


def test_count_survives_takeovers_until_its_message_is_settled_or_deleted():
    rng = random.Random(1)
    record = ShardProgress(0)
    expected = Counter()
    for _ in range(200):
        counts = AttemptCounts(record, 5)
        retained = rng.sample(messages(6), 5)
        counts.see(retained)
        failed = rng.choice(retained).id
        expected[failed] += 1
        assert counts.count(failed) == expected[failed]
        counts.failure = Failure(failed, "an error", "")
        counts.forget(retained.pop().id)
        counts.forget_unseen()
        expected = Counter({one.id: expected[one.id] for one in retained if one.id in expected})
        assert counts.tries == expected
        assert (counts.failure is not None) == (failed in expected)
        record = ShardProgress(0, tries=counts.tries, failure=counts.failure)
