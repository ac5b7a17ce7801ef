"""The stored record of a topic's backlog."""

from __future__ import annotations

import pytest

from recipes.pubsub.backlog_record import BacklogRecord


@pytest.mark.parametrize(("stored", "capacity"), [(0, 1), (1, 1), (2, 2)])
def test_record_without_optional_fields_is_read_and_has_a_positive_capacity(stored: int, capacity: int) -> None:
    record = b'{"capacity": %d, "group": "billing", "oldest": 7, "messages": 9}' % stored
    assert BacklogRecord.decode(record) == BacklogRecord(capacity, "billing", 7, 9, awaiting_bytes=0)
