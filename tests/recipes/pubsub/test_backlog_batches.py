"""Which messages a ``Backlog`` puts into a batch, and where they go when the batch returns them."""

from __future__ import annotations

import random
from collections import deque
from dataclasses import replace

import pytest

from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.shard_state.batch_room import BatchRoom
from tests.recipes.pubsub.backlogs import (
    MIB,
    OWNER,
    admit_all,
    admit_none,
    commit,
    message,
    messages,
    take,
    take_batch,
    take_over,
)


@pytest.mark.parametrize(
    ("sizes", "count"),
    [([1] * 4, 3), ([8 * MIB - 1, 0, 0], 3), ([8 * MIB - 1, 1, 0], 2), ([8 * MIB, 0], 1)],
)
def test_room_is_full_at_its_count_or_at_8_mib(sizes: list[int], count: int) -> None:
    room = BatchRoom(3)
    fits = [room.add(message(1, size=size), 3) for size in sizes]
    assert fits == [place < count for place in range(len(sizes))]
    assert (room.count, room.is_full) == (count, True)


def test_message_with_a_size_limit_neither_joins_a_larger_batch_nor_lets_its_batch_grow() -> None:
    room = BatchRoom(10)
    assert room.add(message(1), 10)
    assert not room.add(message(2), 1)
    assert room.add(message(3), 3)
    assert not room.is_full
    assert room.add(message(4), 10)
    assert not room.add(message(5), 10)


def test_taking_from_queues_fills_a_room_like_adding_each_message() -> None:
    rng = random.Random(1)
    for _ in range(200):
        size = rng.randrange(1, 7)
        room = BatchRoom(size)
        twin = BatchRoom(size)
        for _ in range(3):
            offered = [message(offset, size=rng.choice([0, 1, 4 * MIB])) for offset in range(rng.randrange(4))]
            expected = [one for one in offered if twin.add(one, size)]
            queue = deque(offered)
            assert room.take_from(queue) == expected
            assert list(queue) == offered[len(expected) :]
            assert (room.count, room.is_full) == (twin.count, twin.is_full)


@pytest.mark.parametrize("has_failures", [False, True])
def test_batch_has_the_first_message_of_as_many_keys_as_possible_and_then_their_followers(has_failures: bool) -> None:
    stored = [message(offset, key) for offset, key in enumerate([0, 1, 1, 1, 2, 1], start=1)]
    backlog = take_over(stored, ShardProgress(0, tries={"another message": 1} if has_failures else {}))
    assert [one.offset for one in take_batch(backlog, 5)] == [1, 2, 5, 3, 4]
    assert take_batch(backlog, 5) == []


def test_batch_admits_no_more_messages_than_it_has_room_for() -> None:
    backlog = take_over(messages(10))
    assert take_batch(backlog, 4) == messages(4)
    assert backlog.admitted == 4


def test_key_is_free_only_when_its_last_message_has_left_the_batch() -> None:
    stored = messages(4, key=0)
    backlog = take_over(stored)
    for one in take_batch(backlog, 3):
        assert take_batch(backlog) == []
        backlog.done(one)
    assert take_batch(backlog) == stored[3:]


def test_acknowledged_batch_wakes_the_backlog_for_the_next_messages_of_its_keys() -> None:
    backlog = take_over(messages(2, key=0))
    batch = take_batch(backlog, 1)
    assert take_batch(backlog) == []
    backlog.all_done(batch)
    assert backlog.may_deliver


def test_returned_batch_is_redelivered_in_order_within_its_size_limit() -> None:
    stored = messages(5, key=0)
    backlog = take_over(stored)
    for one in reversed(take_batch(backlog, 4)):
        backlog.requeue(one, batch_max=2)
    batches = []
    while batch := take_batch(backlog):
        batches.append(batch)
        backlog.all_done(batch)
    assert batches == [stored[:2], stored[2:4], stored[4:]]


def test_message_that_does_not_fit_the_batch_of_another_shard_keeps_its_turn() -> None:
    first, second = stored = [message(1, key, place=key) for key in range(2)]
    backlog = take_over(stored)
    backlog.failed(take(backlog), "an error", due=0)
    backlog.release_due(0)
    room = BatchRoom(10)
    room.add(message(99), 10)
    assert backlog.take_batch(room, admit_all) == []
    assert backlog.may_deliver
    assert [take_batch(backlog) for _ in stored] == [[first], [second]]


def test_retry_of_an_earlier_owner_does_not_join_a_batch_before_it_is_due() -> None:
    first, failed = stored = messages(2)
    backlog = take_over(stored, ShardProgress(0, [1, 2], 2, {failed.id: 1}, due={failed.id: 50}))
    assert [take_batch(backlog) for _ in stored] == [[first], []]
    backlog.release_due(50)
    assert take_batch(backlog) == [failed]


def test_revived_message_that_was_returned_runs_alone() -> None:
    revived = message(1)
    backlog = take_over(record=ShardProgress(1), batch=10)
    backlog.revive([revived], are_all=True)
    backlog.requeue(*take_batch(backlog))
    backlog.read([message(2)])
    assert [take_batch(backlog) for _ in range(2)] == [[revived], [message(2)]]


@pytest.mark.parametrize("repeated", [0, 1])
def test_batch_ends_before_a_repeated_id(repeated: int) -> None:
    earlier = messages(2, key=0)
    later = [replace(earlier[repeated], offset=3), message(4, key=0)]
    backlog = take_over([*earlier, *later])
    assert take_batch(backlog) == earlier
    backlog.all_done(earlier)
    assert take_batch(backlog) == later


def test_revived_message_and_the_topics_own_copy_are_not_counted_as_one_suspect() -> None:
    original = message(1)
    revived = replace(original)
    backlog = take_over([original], ShardProgress(0, [1], 1, owner=3), batch=10)
    backlog.revive([revived], are_all=True)
    admitted = []
    backlog.take_batch(BatchRoom(10), lambda one, _: admitted.append(one) is None)
    assert len(admitted) == 1
    [delivered] = take_batch(backlog)
    assert delivered is revived


def test_released_batch_takes_turns_with_other_keys() -> None:
    backlog = take_over(messages(4))
    batches = []
    for _ in range(3):
        batches.append(take_batch(backlog, 2))
        for one in reversed(batches[-1]):
            backlog.requeue(one)
    assert batches == [messages(2), messages(2), messages(2, first=3)]


def test_failed_probe_changes_neither_the_attempts_nor_the_split_in_progress() -> None:
    stored = [*messages(3), *messages(2, key=0, first=4), message(6)]
    backlog = take_over(stored)
    for one, batch_max in zip(reversed(take_batch(backlog, 3)), (2, 2, 1), strict=True):
        backlog.requeue(one, batch_max=batch_max)
    assert [one.offset for one in backlog.probe_candidates()] == [2, 3, 4, 6]
    probe = backlog.take_probe(stored[3], BatchRoom(2))
    assert probe == stored[3:5]
    for one in reversed(probe):
        backlog.put_last(one)
    assert [[one.offset for one in take_batch(backlog)] for _ in range(3)] == [[1], [2, 3], [6, 4, 5]]
    assert not any(map(backlog.tries, stored))


def crashed(**fields: object) -> ShardProgress:
    """Return the record of an owner that has died with any of the next ten messages in flight."""
    return replace(ShardProgress(0, owner=OWNER, ahead=10), **fields)


def test_probe_of_suspects_is_stored_before_it_starts_and_they_stay_suspects() -> None:
    stored = [message(1), *messages(2, key=0, first=2)]
    backlog = take_over(stored, crashed(), tries_max=1, batch=10)
    assert backlog.take_batch(BatchRoom(10), admit_none) == []
    assert backlog.probe_candidates() == stored[:2]
    backlog.isolate_probe(backlog.take_probe(stored[1], BatchRoom(2)), admit_all)
    assert backlog.has_isolated_probe
    assert backlog.take_batch(BatchRoom(2), admit_all) == []
    record = commit(backlog)
    assert (record.tries, record.split) == ({}, {one.id: 1 for one in stored[1:]})
    assert backlog.take_batch(BatchRoom(2), admit_all) == stored[1:]
    assert not backlog.has_isolated_probe
    for one in reversed(stored[1:]):
        backlog.put_last(one)
    assert commit(backlog).split == {}
    assert all(map(backlog.is_suspect, stored))


def test_probe_of_suspects_is_put_back_if_it_gets_no_consent() -> None:
    stored = messages(2, key=0)
    backlog = take_over(stored, crashed(), batch=10)
    [first] = backlog.probe_candidates()
    backlog.isolate_probe(backlog.take_probe(first, BatchRoom(2)), admit_none)
    assert not backlog.has_isolated
    assert not backlog.in_flight
    assert take_batch(backlog) == stored


def test_suspect_that_has_to_run_alone_is_not_in_a_probe() -> None:
    stored = messages(3)
    backlog = take_over(stored, crashed(split={stored[1].id: 1}), batch=10)
    assert backlog.probe_candidates() == [stored[0], stored[2]]


def test_cancelled_call_is_removed_from_the_record_and_keeps_its_place() -> None:
    stored = [*messages(2, key=0), message(3)]
    backlog = take_over(stored, crashed(), batch=10)
    assert backlog.take_batch(BatchRoom(10), admit_all) == []
    assert commit(backlog).split
    backlog.cancel_isolated()
    assert commit(backlog).split == {}
    assert take_batch(backlog) == [stored[0], stored[2], stored[1]]
