"""Which rows a rejected row holds back, when it is retried, and what its problem says."""

from __future__ import annotations

import pytest

from kvserver.errors import Code, RequestTooLargeError
from recipes.errors import ClientError, QueueFullError, TopicFullError
from recipes.integrations._outbox import held_rows
from recipes.integrations._outbox.held_rows import (
    HELD_LANES_MAX,
    RETRIED_ROWS_MAX,
    RETRY_SECONDS,
    ForeignRowError,
    HeldRows,
)
from tests.recipes.outbox.manual_clock import ManualClock
from tests.recipes.outbox.samples import row

DENIED = ClientError(Code.PERMISSION_DENIED, "etcdserver: permission denied")
TOO_LARGE = ClientError(Code.INVALID_ARGUMENT, RequestTooLargeError.message)
DAMAGED = ValueError("its envelope is damaged")


@pytest.mark.parametrize(
    ("kind", "error", "blocks_destination", "cause", "remedy"),
    [
        ("topic", DENIED, True, "stored: permission denied", "--publish orders"),
        ("task", DENIED, True, "stored: permission denied", "--enqueue orders"),
        ("task", QueueFullError("full"), True, "max_items", "add workers"),
        ("topic", ForeignRowError("another namespace"), True, "another namespace", "in that namespace"),
        ("topic", TOO_LARGE, False, TOO_LARGE.message, "--max-request-bytes"),
        ("topic", DAMAGED, False, "damaged", "the writer's release"),
    ],
    ids=["denied topic", "denied task", "full queue", "foreign row", "too large", "damaged"],
)
def test_error_decides_which_rows_wait_and_the_remedy(kind, error, blocks_destination, cause, remedy):
    held = HeldRows()
    held.add(row(7, "a", kind=kind), error)
    assert held.blocked() == (({"orders"}, set()) if blocks_destination else (set(), {"a"}))
    assert held.blocks(row(8, "a"))
    assert held.blocks(row(8, "b")) == blocks_destination
    assert not held.blocks(row(8, "c", name="invoices"))
    hold = held.oldest()
    assert hold.cause.startswith(f"row 7 for {kind} 'orders'")
    assert cause in hold.cause
    assert remedy in hold.remedy

    held.release(hold)
    assert (held.blocked(), held.blocks(row(8, "a")), held.oldest()) == ((set(), set()), False, None)


def test_rejected_row_holds_back_its_destination_once_too_many_lanes_are_held():
    held = HeldRows()
    for seq in range(HELD_LANES_MAX):
        held.add(row(seq), DAMAGED)
    assert held.blocked()[0] == set()
    held.add(row(HELD_LANES_MAX), DAMAGED)
    destinations, lanes = held.blocked()
    assert (destinations, len(lanes)) == ({"orders"}, HELD_LANES_MAX)


def test_retries_at_the_limit_of_lanes_widen_no_hold_and_narrow_one_when_there_is_room(monkeypatch):
    monkeypatch.setattr(held_rows, "HELD_LANES_MAX", 2)
    held = HeldRows()
    for seq in (1, 2, 3, 1, 2, 3):
        held.add(row(seq), DAMAGED)
    assert held.blocked() == ({"orders"}, {"1", "2"})
    held.release(held.oldest())
    held.add(row(3), DAMAGED)
    assert held.blocked()[0] == set()


def test_new_cause_replaces_the_earlier_one_and_keeps_its_start(monkeypatch):
    clock = ManualClock(monkeypatch, held_rows)
    held = HeldRows()
    held.add(row(7), QueueFullError("full"))
    since = held.oldest().since
    clock.elapsed += 60
    held.add(row(7), TOO_LARGE)
    hold = held.oldest()
    assert (len(held), hold.since, held.blocked()) == (1, since, (set(), {"7"}))
    assert TOO_LARGE.message in hold.cause
    assert "--max-request-bytes" in hold.remedy


def test_held_rows_are_retried_in_turn_and_the_oldest_stays_the_oldest(monkeypatch):
    monkeypatch.setattr(held_rows, "RETRY_SECONDS", RETRY_SECONDS)
    clock = ManualClock(monkeypatch, held_rows)
    held = HeldRows()
    seqs = list(range(RETRIED_ROWS_MAX + 1))
    for seq in seqs:
        clock.elapsed += 1
        held.add(row(seq), DAMAGED)

    def due_after(seconds: float) -> list[int]:
        clock.elapsed += seconds
        return [hold.seq for hold in held.due()]

    assert due_after(0) == seqs[:-1]
    assert held.oldest().seq == 0
    assert due_after(RETRY_SECONDS / 2) == []
    assert due_after(RETRY_SECONDS / 2) == [seqs[-1], *seqs[:-2]]


def test_full_topic_is_described_by_its_own_error():
    held = HeldRows()
    held.add(row(7), TopicFullError("a group has not caught up"))
    assert "a group has not caught up" in held.oldest().cause
