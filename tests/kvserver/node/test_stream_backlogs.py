"""The sizes of the backlogs stay exact, however many messages and streams come and go."""

from __future__ import annotations

from sys import getsizeof
from unittest.mock import Mock

import pytest

from kvserver import limits
from kvserver.node.authorization import StreamBacklogs

MESSAGE = bytes(100)
ROOM = 5


@pytest.fixture
def backlogs(monkeypatch):
    monkeypatch.setattr(limits, "STREAM_BACKLOGS_BYTES_MAX", ROOM * getsizeof(MESSAGE))
    return StreamBacklogs()


def waiting(backlogs, count):
    """Return a new call with ``count`` messages in its backlog."""
    call = Mock()
    for _ in range(count):
        backlogs.add(call, MESSAGE)
    return call


@pytest.mark.parametrize("processed", [0, 2])
def test_forgotten_call_leaves_exactly_the_whole_room(backlogs, processed):
    earlier = waiting(backlogs, 3)
    for _ in range(processed):
        backlogs.remove(earlier, MESSAGE)
    backlogs.forget(earlier)

    full = waiting(backlogs, ROOM)
    full.end.assert_not_called()
    backlogs.remove(full, MESSAGE)
    backlogs.add(full, MESSAGE + b"x")
    full.end.assert_called_once()


def test_processed_messages_do_not_make_a_backlog_the_largest(backlogs):
    busy = waiting(backlogs, ROOM)
    for _ in range(ROOM - 1):
        backlogs.remove(busy, MESSAGE)
    largest = waiting(backlogs, ROOM)
    largest.end.assert_called_once()
    busy.end.assert_not_called()
