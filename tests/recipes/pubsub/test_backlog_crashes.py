"""Which messages a ``Backlog`` suspects after its previous owner died, and how their attempts are counted."""

from __future__ import annotations

import pytest

from recipes._core.handlers.crash_isolation import Suspicion
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.shard_state.backlog import Backlog, PendingLetter
from recipes.pubsub.consumer_group.shard_state.batch_room import BatchRoom
from recipes.pubsub.subscriber import Message
from tests.recipes.pubsub.backlogs import (
    OWNER,
    admit_all,
    admit_none,
    commit,
    dead_letter_all,
    message,
    messages,
    take,
    take_all,
    take_batch,
    take_over,
)

DEAD_OWNER = 3


def crashed_with(pending: list[Message], **fields: object) -> ShardProgress:
    """Return the record of an owner that died with these messages pending, and could not have delivered others."""
    left = sorted({one.offset for one in pending})
    return ShardProgress(left[0] - 1, left, left[-1], owner=DEAD_OWNER, **fields)


def suspicions(backlog: Backlog) -> dict[int, Suspicion]:
    """Deliver everything, and return by offset the suspicion of each message whose attempt was counted in advance."""
    found = {}

    def admit(one: Message, suspicion: Suspicion) -> bool:
        found[one.offset] = suspicion
        return True

    while backlog.take(admit) is not None or backlog.must_be_stored:
        commit(backlog)
    return found


@pytest.mark.parametrize(
    ("owner", "ahead", "takeover", "suspects"),
    [
        (0, 0, 99, []),
        (DEAD_OWNER, 0, 99, [1, 3]),
        (DEAD_OWNER, 1, 99, [1, 3, 4]),
        (DEAD_OWNER, 3, 99, [1, 3, 4, 5, 6]),
        (DEAD_OWNER, 16, 5, [1, 3, 4, 5]),
    ],
)
def test_suspects_are_the_messages_that_the_dead_owner_may_have_delivered(
    owner: int, ahead: int, takeover: int, suspects: list[int]
) -> None:
    backlog = take_over(messages(8), ShardProgress(0, [1, 3], 3, owner=owner, ahead=ahead), revision=takeover)
    assert list(suspicions(backlog)) == suspects
    assert sorted(one.offset for one in backlog.in_flight.values()) == [1, 3, 4, 5, 6, 7, 8]


def test_each_message_of_a_revision_counts_towards_the_dead_owners_window() -> None:
    together = [message(1, key, place=key) for key in range(2)]
    backlog = take_over([*together, message(2)], ShardProgress(0, owner=DEAD_OWNER, ahead=2))
    assert list(suspicions(backlog)) == [1]


@pytest.mark.parametrize(
    ("tries", "tries_max", "suspicion"),
    [
        (0, 1, Suspicion.SUSPECT),
        (0, 2, Suspicion.REDELIVERED),
        (1, 2, Suspicion.SUSPECT),
        (1, 3, Suspicion.REDELIVERED),
        (2, 9, Suspicion.SUSPECT),
    ],
)
def test_message_runs_in_isolation_after_two_crashes_or_before_its_last_attempt(
    tries: int, tries_max: int, suspicion: Suspicion
) -> None:
    stored = messages(2)
    backlog = take_over(stored, crashed_with(stored, tries={stored[1].id: tries}), tries_max=tries_max)
    assert suspicions(backlog)[2] is suspicion


@pytest.mark.parametrize(
    ("earlier", "tries_max", "expected"), [(0, 2, [1, 0, 0]), (0, 1, [0, 0, 0]), (2, 5, [2, 0, 0])]
)
def test_crash_is_charged_to_the_oldest_message_unless_it_was_counted_or_has_one_attempt(
    earlier: int, tries_max: int, expected: list[int]
) -> None:
    stored = messages(3)
    record = crashed_with(stored, tries={stored[0].id: earlier} if earlier else {})
    backlog = take_over(stored, record, tries_max=tries_max)
    assert [backlog.tries(one) for one in take_all(backlog)] == expected


@pytest.mark.parametrize("earlier", [0, 2])
def test_crash_is_charged_to_the_message_that_an_earlier_release_ran_alone(earlier: int) -> None:
    stored = messages(2)
    alone = stored[1].id
    backlog = take_over(stored, crashed_with(stored, alone=alone, tries={alone: earlier} if earlier else {}))
    assert [backlog.tries(one) for one in take_all(backlog)] == [0, earlier + 1]


def test_suspect_without_attempts_left_is_dead_lettered_without_a_delivery() -> None:
    poison, behind = stored = messages(2, key=0)
    backlog = take_over(stored, crashed_with(stored, tries={poison.id: 3}, due={poison.id: 50}), tries_max=3)
    assert take(backlog) == behind
    assert list(backlog.dead) == [PendingLetter(poison, 3, "the members that handled it died")]
    assert commit(backlog).due == {}


def test_suspect_is_delivered_only_after_its_attempt_is_stored() -> None:
    suspect = message(1)
    backlog = take_over([suspect], crashed_with([suspect], tries={suspect.id: 1}))
    assert not backlog.is_counted(suspect.id)
    assert backlog.take(admit_all) is None
    assert (backlog.has_isolated, backlog.must_be_stored, backlog.is_counted(suspect.id)) == (True, True, True)
    assert backlog.progress(OWNER).tries == {suspect.id: 2}
    assert backlog.take(admit_all) is None
    backlog.stored()
    assert backlog.take(admit_all) == suspect
    assert (backlog.has_isolated, backlog.must_be_stored, backlog.may_deliver) == (False, False, True)

    backlog.done(suspect)
    assert (backlog.must_be_stored, backlog.is_counted(suspect.id)) == (True, True)
    assert commit(backlog).tries == {}
    assert not backlog.is_counted(suspect.id)


def test_release_takes_back_an_attempt_that_was_counted_in_advance() -> None:
    suspect = message(1)
    backlog = take_over([suspect], crashed_with([suspect], tries={suspect.id: 1}))
    take(backlog)
    assert commit(backlog, owner=0).tries == {suspect.id: 1}


def test_suspect_that_has_returned_once_is_no_longer_a_suspect() -> None:
    suspect = message(1)
    backlog = take_over([suspect], crashed_with([suspect]))
    backlog.requeue(take(backlog))
    assert backlog.take(admit_none) == suspect


def test_other_messages_do_not_wait_for_suspects_that_may_not_start() -> None:
    stored = messages(3)
    backlog = take_over(stored, crashed_with(stored[:2]))
    assert backlog.take(admit_none) == stored[2]
    assert backlog.take(admit_none) is None
    assert not backlog.must_be_stored
    assert suspicions(backlog).keys() == {1, 2}
    assert list(backlog.in_flight.values()) == [stored[2], stored[0], stored[1]]


def test_waiting_suspects_are_admitted_oldest_first_each_with_its_own_suspicion() -> None:
    stored = messages(2)
    backlog = take_over(stored, crashed_with(stored, tries={stored[0].id: 2}))
    assert backlog.take(admit_none) is None
    assert list(suspicions(backlog).items()) == [(1, Suspicion.SUSPECT), (2, Suspicion.REDELIVERED)]


@pytest.mark.parametrize(
    ("owner", "tries", "suspicion"),
    [(0, 2, Suspicion.NONE), (DEAD_OWNER, 0, Suspicion.NONE), (DEAD_OWNER, 2, Suspicion.SUSPECT)],
)
def test_revived_message_is_counted_in_advance_but_suspected_only_after_its_own_crash(
    owner: int, tries: int, suspicion: Suspicion
) -> None:
    revived = message(2)
    backlog = take_over(record=ShardProgress(4, tries={revived.id: tries} if tries else {}, owner=owner), revision=9)
    backlog.revive([revived], are_all=True)
    backlog.read([], 9)
    assert suspicions(backlog) == {2: suspicion}
    assert commit(backlog).tries == {revived.id: tries + 1}


# Tests of batches after a crash.


def test_batch_of_suspects_is_delivered_on_its_own_after_half_its_size_is_stored() -> None:
    suspects = [message(1, key=0), message(2, key=1), message(3, key=0)]
    backlog = take_over([*suspects, message(4)], crashed_with(suspects), batch=10)
    for _ in range(2):
        assert backlog.take_batch(BatchRoom(10), admit_all) == []
    assert not backlog.may_deliver
    assert commit(backlog).split == {one.id: 2 for one in suspects}

    used = BatchRoom(10)
    used.add(message(99), 10)
    assert backlog.take_batch(used, admit_all) == []
    assert backlog.may_deliver

    room = BatchRoom(10)
    assert backlog.take_batch(room, admit_all) == suspects
    assert (room.count, room.is_full) == (3, True)
    assert take_batch(backlog) == [message(4)]


def test_batch_of_suspects_is_no_larger_than_the_members_batches() -> None:
    stored = messages(4)
    backlog = take_over(stored, crashed_with(stored), batch=2)
    assert backlog.take_batch(BatchRoom(2), admit_none) == []
    assert [take_batch(backlog, 2) for _ in range(2)] == [stored[:2], stored[2:]]


def test_batch_keeps_its_consent_until_its_last_message_is_committed() -> None:
    stored = messages(2)
    backlog = take_over(stored, crashed_with(stored), batch=10)
    for one in take_batch(backlog):
        assert backlog.is_counted(stored[0].id)
        backlog.done(one)
        commit(backlog)
    assert not backlog.is_counted(stored[0].id)


@pytest.mark.parametrize("tries_max", [1, 2, 5])
def test_one_crash_does_not_shrink_a_batch(tries_max: int) -> None:
    stored = messages(10)
    assert take_batch(take_over(stored, crashed_with(stored), tries_max=tries_max, batch=10)) == stored


def test_batch_that_has_crashed_twice_shares_its_process_with_no_other_suspect() -> None:
    stored = messages(2)
    assert suspicions(take_over(stored, crashed_with(stored, split={stored[1].id: 4}))) == {
        1: Suspicion.REDELIVERED,
        2: Suspicion.SUSPECT,
    }


def test_crash_halves_a_batch_that_has_timed_out_but_is_still_running() -> None:
    stored = messages(8)
    record = crashed_with(stored)
    for size in (8, 4, 2, 1):
        backlog = take_over(stored, record, batch=10)
        batch = take_batch(backlog)
        assert len(batch) == size
        backlog.hold_keys(batch)
        for one in reversed(batch):
            backlog.requeue(one, batch_max=(size + 1) // 2)
        record = commit(backlog)


def test_batch_size_of_a_deleted_message_leaves_the_record() -> None:
    backlog = take_over(record=crashed_with([message(1)], split={message(1).id: 4}), revision=9)
    assert commit(backlog).split
    backlog.read([], 9)
    assert not commit(backlog).split


@pytest.mark.parametrize("tries_max", [1, 3])
@pytest.mark.parametrize("keys", [1, 5, 64])
@pytest.mark.parametrize(("poison_place", "failing_place"), [(0, None), (37, None), (63, None), (37, 36)])
def test_crashes_halve_a_batch_until_only_the_poison_message_is_dead_lettered(
    tries_max, keys, poison_place, failing_place
):
    stored = [message(offset, offset % keys) for offset in range(1, 65)]
    poison = stored[poison_place]
    failing = [] if failing_place is None else [stored[failing_place]]
    record = crashed_with(stored)
    handled = []
    dead = []
    calls = 0
    for _ in range(7 + tries_max):
        backlog = take_over(stored, ShardProgress.decode(record.encode()), tries_max=tries_max, batch=64)
        while True:
            batch = take_batch(backlog, 64)
            dead += dead_letter_all(backlog)
            record = commit(backlog)
            if not batch or (poison in batch and not set(failing) & set(batch)):
                break
            calls += 1
            if batch == failing:
                backlog.failed(batch[0], "an error", due=0, final=True)
            elif set(failing) & set(batch):
                for one in reversed(batch):
                    backlog.requeue(one, batch_max=(len(batch) + 1) // 2)
            else:
                backlog.all_done(batch)
                handled += batch
    assert set(dead) == {poison, *failing}
    assert len(handled) == len(set(handled)) == 64 - len(dead)
    assert calls < 24


@pytest.mark.parametrize("place", [0, 1])
def test_message_that_has_crashed_alone_does_not_share_its_batch(place: int) -> None:
    stored = messages(2)
    backlog = take_over(stored, crashed_with(stored, split={stored[place].id: 1}), tries_max=5, batch=10)
    assert [take_batch(backlog) for _ in stored] == [[one] for one in stored]


def test_suspect_that_is_not_due_stays_out_of_a_batch_of_suspects() -> None:
    first, failed = stored = messages(2)
    backlog = take_over(stored, crashed_with(stored, tries={failed.id: 1}, due={failed.id: 50}), batch=10)
    assert [take_batch(backlog) for _ in stored] == [[first], []]


def test_suspect_does_not_join_a_batch_without_being_counted() -> None:
    first, second = stored = messages(2)
    backlog = take_over([first], crashed_with(stored), batch=10)
    assert take_batch(backlog) == [first]
    backlog.requeue(first)
    backlog.read([second])
    assert take_batch(backlog) == [first]
    assert take_batch(backlog) == [second]
    assert backlog.is_counted(second.id)
