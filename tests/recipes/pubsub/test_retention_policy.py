"""Which arguments declare a topic's limits, and which leave its number of messages to the default."""

from __future__ import annotations

import pytest

from recipes.pubsub.retention_policy import DEFAULT, MESSAGES_KEPT, RetentionPolicy


@pytest.mark.parametrize(
    ("limits", "is_declared"),
    [
        ((DEFAULT, None, None), False),
        ((DEFAULT, 1000, None), True),
        ((DEFAULT, None, 60), True),
        ((MESSAGES_KEPT, None, None), True),
        ((None, None, None), True),
    ],
)
def test_any_explicit_limit_declares_the_policy(limits, is_declared):
    policy = RetentionPolicy.of(*limits)
    count, *others = limits
    assert (policy.is_declared, policy.has_default_count) == (is_declared, count is DEFAULT)
    assert policy.keep_messages == (MESSAGES_KEPT if count is DEFAULT else count)
    assert [policy.keep_bytes, policy.keep_seconds] == others
