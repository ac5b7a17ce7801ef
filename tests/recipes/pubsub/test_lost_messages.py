"""The estimate of how many expired messages a consumer group has missed."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from recipes.pubsub.consumer_group.losses.expired_messages import _estimate_after

RESTORED = 10**13


@pytest.mark.parametrize(
    ("last", "offset", "expected"),
    [(200, 150, 25), (RESTORED + 40, RESTORED + 10, 30), (RESTORED + 40, RESTORED + 40, 0), (RESTORED + 40, 100, 50)],
)
def test_lost_message_estimate_ignores_revisions_skipped_by_a_restore(last: int, offset: int, expected: int) -> None:
    assert _estimate_after(Mock(create_revision=101, mod_revision=last, version=50), offset) == expected
