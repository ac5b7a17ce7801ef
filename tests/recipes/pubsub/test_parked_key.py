"""Parked keys over seeded histories, with limits so small that keys are parked all the time."""

from __future__ import annotations

import json
import random
from collections import Counter
from dataclasses import replace

import pytest

from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.shard_state import backlog as module
from recipes.pubsub.consumer_group.shard_state.backlog import Backlog
from recipes.pubsub.consumer_group.shard_state.batch_room import BatchRoom
from recipes.pubsub.subscriber import Message
from tests.recipes.pubsub.backlogs import (
    MIB,
    OWNER,
    admit_all,
    commit,
    dead_letter_all,
    message,
    messages,
    take,
    take_all,
    take_batch,
    take_over,
)

LEFT_MAX = 24
WAITING_BYTES = 6000
STUCK = ("00000000", "00000001", "00000002")
REVISION_MESSAGES_MAX = 12


def key_of(one: Message) -> str:
    return one.id[:8]


class History:
    """A store, and the successive owners of its only shard.

    Attributes:
        settled: The messages that any owner has handled or dead-lettered.
        handled: Those that the current owner knows of.
    """

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.batch = rng.choice([1, 1, 5])
        self.sizes = rng.choice([[1], [1, 400], [1, 1, 2500]])
        self.revision_sizes = rng.choice([[1], [1, 1, 2, 3], [1, REVISION_MESSAGES_MAX]])
        self.has_old_members = rng.random() < 0.2
        self.has_trims = not self.has_old_members and rng.random() < 0.4
        self.log: list[Message] = []
        self.published: list[Message] = []
        self.revision = 0
        self.record = ShardProgress(0).encode()
        self.settled: set[str] = set()
        self.letters: dict[str, Message] = {}
        self.revived: dict[str, Message] = {}
        self.skips: dict[str, int] = {}
        self.health = "broken"
        self.has_parked = False
        self.now = 10**6
        self.take_over()

    def take_over(self) -> None:
        record = self.stored = ShardProgress.decode(self.record)
        self.handled = {one.id for one in self.published if record.has_handled(one.offset, one.id)}
        self.backlog = Backlog(record, tries_max=10**6, batch=self.batch)
        self.position = record.unparked_offset
        self.tries = Counter(record.tries)
        self.due = dict(record.due)
        self.calls: list[list[Message]] = []
        self.pages: dict[str, int] = {}
        self.txn = None
        self.commit()
        self.backlog.taken_over(self.revision)
        self.read_revived()
        self.backlog.skip(self.skips)

    def read_revived(self) -> None:
        self.backlog.revive([replace(one) for one in self.revived.values()], are_all=True)

    def publish(self) -> None:
        rng = self.rng
        for _ in range(rng.randrange(1, 12)):
            self.revision += rng.choice([1, 1, 3])
            key = rng.choice([0, 0, 0, 1, 1, 2, 3, 3, 4, 5])
            for place in range(rng.choice(self.revision_sizes)):
                key = key if rng.random() < 0.8 else rng.randrange(6)
                self.log.append(message(self.revision, key, place=place, size=rng.choice(self.sizes)))
                self.published.append(self.log[-1])

    def read(self) -> None:
        position = min(self.revision, self.position + self.rng.choice([5, 100]))
        self.backlog.read([one for one in self.log if self.position < one.offset <= position], position)
        self.position = position

    def read_parked(self) -> None:
        """Choose the pages to read, or read one of them. Anything may happen in between."""
        if not self.pages:
            self.pages = self.backlog.pages_to_read()
            return
        key = next(iter(self.pages))
        size = self.pages.pop(key)
        parked = self.backlog.parked[key]
        later = [one for one in self.log if key_of(one) == key and one.offset > parked.position]
        through = min(parked.passed, later[size - 1].offset) if len(later) > size else parked.passed
        if not self.backlog.read_page(key, [one for one in later if one.offset <= through], through):
            self.pages = {}

    def cut_series(self) -> None:
        """Handle some of the lent messages, and leave the next one in flight."""
        if lent := self.backlog.lent:
            place = self.rng.randrange(len(lent))
            for one in lent[:place]:
                self.check_is_next(one, [])
                self.note([one])
            self.check_is_next(lent[place], [])
            self.backlog.take_back(place)
            self.calls.append([lent[place]])

    def take(self) -> None:
        backlog = self.backlog
        self.cut_series()
        self.now += 0.25
        backlog.release_due(self.now)
        backlog.check_pace(self.now)
        if self.batch == 1 and not self.calls and backlog.may_lend:
            assert backlog.lend()
            return
        if self.batch > 1:
            call = backlog.take_batch(BatchRoom(self.batch), admit_all)
        else:
            call = [one] if (one := backlog.take(admit_all)) else []
        self.has_parked |= bool(backlog.parked)
        assert not {*map(key_of, call)} & {key_of(one) for other in self.calls for one in other}
        for place, one in enumerate(call):
            assert backlog.tries(one) >= self.tries[one.id], "an attempt was forgotten"
            assert self.due.get(one.id, 0) <= self.now, "a delay was forgotten"
            assert one.id not in self.skips
            if not backlog._is_revived(one):
                self.check_is_next(one, call[:place])
        if call:
            self.calls.append(call)

    def check_is_next(self, one: Message, ahead: list[Message]) -> None:
        letters = [letter.message for letter in (*self.backlog.dead, *self.backlog.postponed)]
        gone = self.handled | {other.id for other in (*letters, *ahead)} | self.skips.keys()
        assert one == next(other for other in self.log if key_of(other) == key_of(one) and other.id not in gone)

    def end_call(self) -> None:
        if not self.calls:
            return
        rng = self.rng
        call = self.calls.pop(rng.randrange(len(self.calls)))
        fails = self.health == "broken" or (self.health == "flaky" and rng.random() < 0.3)
        returned = [one for one in call if fails and key_of(one) in STUCK]
        if self.health == "flaky" and len(returned) > 1 and rng.random() < 0.5:
            # A batch handler may acknowledge a later message of a key whose first one it returns.
            returned.pop()
        if not returned and self.batch > 1:
            self.note(call)
            self.backlog.all_done(call)
            return
        for one in call:
            if one not in returned:
                self.note([one])
                self.backlog.done(one)
        for one in reversed(returned):
            due = self.now + rng.randrange(5)
            if rng.random() < 0.1:
                self.backlog.requeue(one)
            elif key_of(one) == STUCK[-1]:
                self.due[one.id] = due
                self.backlog.requeue(one, due=due)
            elif len(call) > 1:
                self.backlog.requeue(one, batch_max=1)
            else:
                final = self.health == "flaky" and rng.random() < 0.5
                self.backlog.failed(one, "an error", due=due, final=final)
                self.tries[one.id] += not final
                self.due[one.id] = 0 if final else due

    def note(self, ended: list[Message]) -> None:
        for one in ended:
            self.tries.pop(one.id, None)
            self.due.pop(one.id, None)
            if not self.backlog._is_revived(one):
                self.handled.add(one.id)
                self.settled.add(one.id)

    def begin_commit(self, owner: int = OWNER, *, is_full: bool = False) -> None:
        backlog = self.backlog
        backlog.resume(1)
        letters = list(backlog.dead)
        backlog.dead.clear()
        for letter in letters:
            assert letter.message.value, "a dead letter has lost its payload"
            backlog.dead_lettered(letter.message)
            self.tries.pop(letter.message.id, None)
        ended = list(backlog.ended)
        backlog.ended.clear()
        finished_skips = [] if is_full else backlog.finished_skips()
        if is_full:
            backlog.progress(owner)
            for letter in letters:
                backlog.postpone(letter)
                ended = [one for one in ended if one is not letter.message]
            letters = []
        self.note([letter.message for letter in letters])
        assert self.settled.issuperset(finished_skips), "a skip was forgotten"
        encoded = backlog.progress(owner).encode()
        record = ShardProgress.decode(encoded)
        old_offset = json.loads(encoded)["offset"]
        for one in self.log:
            if record.has_handled(one.offset, one.id) or one.offset <= old_offset:
                assert one.id in self.settled, "the record has lost a message"
            else:
                assert one.id not in self.handled or self.has_old_members, "the record repeats a message"
        self.txn = (encoded, letters, ended, len(backlog.settled), finished_skips)

    def apply_txn(self) -> None:
        self.record, letters, ended, _, finished_skips = self.txn
        self.stored = ShardProgress.decode(self.record)
        for one in ended:
            del self.revived[one.id]
        for message_id in finished_skips:
            del self.skips[message_id]
        self.letters |= {letter.message.id: letter.message for letter in letters}

    def advance_commit(self) -> None:
        if self.txn is None:
            self.begin_commit(is_full=self.health != "healthy" and self.rng.random() < 0.2)
            return
        self.apply_txn()
        _, _, ended, settled, finished_skips = self.txn
        for one in ended:
            self.backlog.forget(one)
        self.backlog.forget_skips(finished_skips)
        self.backlog.stored()
        del self.backlog.settled[:settled]
        self.txn = None

    def commit(self, owner: int = OWNER) -> None:
        if self.txn is not None:
            self.advance_commit()
        self.begin_commit(owner)
        self.advance_commit()

    def skip(self) -> None:
        self.cut_series()
        busy = {one.id for call in (*self.calls, self.backlog._suspects.isolated) for one in call}
        busy |= self.settled
        waiting = [one for one in self.log if key_of(one) in STUCK and one.id not in busy]
        if waiting and not self.has_old_members:
            chosen = self.rng.choice(waiting[: self.rng.choice([1, 5, 50])])
            self.skips[chosen.id] = chosen.offset
            # The first message of a released batch has the delay of all, so skipping it ends that delay.
            self.due = {name: due for name, due in self.due.items() if not name.startswith(key_of(chosen))}
            self.backlog.skip(self.skips)

    def revive(self) -> None:
        self.cut_series()
        ids = sorted(self.letters.keys() & self.handled - self.revived.keys() - self.skips.keys())
        if ids and not self.has_old_members and self.txn is None:
            chosen = self.letters.pop(self.rng.choice(ids))
            self.revived[chosen.id] = chosen
            self.read_revived()

    def trim(self) -> None:
        """Delete the revisions that the stored record calls handled."""
        if self.has_trims:
            kept = {one.offset for one in self.log if not self.stored.has_handled(one.offset, one.id)}
            self.log = [one for one in self.log if one.offset in kept]

    def change_owner(self) -> None:
        self.cut_series()
        if self.rng.random() < 0.4:
            self.commit(owner=0)
        elif self.txn is not None and self.rng.random() < 0.5:
            self.apply_txn()
        if self.has_old_members and self.rng.random() < 0.5:
            fields = json.loads(self.record)
            fields.pop("parked", None)
            self.record = json.dumps(fields).encode()
        self.take_over()

    def change_health(self) -> None:
        self.health = self.rng.choice(["broken", "broken", "flaky"])

    def run_round(self) -> None:
        self.read()
        for _ in range(4):
            self.read_parked()
            self.take()
        self.cut_series()
        while self.calls:
            self.end_call()
        self.commit()

    def run_until_handled(self, wanted: list[Message]) -> None:
        for _ in range(20 + 12 * len(self.published)):
            if all(one.id in self.handled for one in wanted):
                return
            self.run_round()
        raise AssertionError("the shard does not finish")


def play(seed: int) -> None:
    history = History(seed)
    weights = {
        history.publish: 3,
        history.read: 6,
        history.read_parked: 14,
        history.take: 30,
        history.end_call: 20,
        history.advance_commit: 16,
        history.skip: history.rng.choice([0, 1]),
        history.revive: 0.5,
        history.trim: 1,
        history.change_health: 1,
        history.change_owner: history.rng.choice([0, 1]),
    }
    for action in history.rng.choices(list(weights), list(weights.values()), k=400):
        action()
    history.health = "broken"
    history.run_until_handled([one for one in history.log if key_of(one) not in STUCK])
    history.health = "healthy"
    history.run_until_handled(history.log)
    for _ in range(20 + 6 * len(history.revived) + len(history.published) // 16):
        history.run_round()
    assert history.has_parked
    assert history.backlog.progress(0) == ShardProgress(history.revision, (), history.revision)
    queues = history.backlog._queues
    assert queues._waiting_bytes == history.backlog._offsets.unsettled == queues.failing == 0
    assert not any([queues.keys, queues.released, queues.evicted, queues.overtaken, queues.size_limits])
    assert not history.backlog._suspects.marked
    assert not history.backlog.must_be_stored


@pytest.mark.guarantee
@pytest.mark.parametrize("seed", range(12))
def test_stuck_keys_delay_no_other_key_and_lose_nothing(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LEFT_MAX", LEFT_MAX)
    monkeypatch.setattr(module, "WAITING_BYTES", WAITING_BYTES)
    play(seed)


def fail_all(backlog: Backlog, stuck: range) -> list[Message]:
    """Fail the messages of some keys, and handle and return the others."""
    handled = []
    while taken := take_all(backlog):
        for one in taken:
            if int(key_of(one), 16) in stuck:
                backlog.failed(one, f"key {key_of(one)} is down", due=100)
            else:
                backlog.done(one)
                handled.append(one)
    return handled


def test_record_of_long_backlogs_is_small() -> None:
    stored = [message(offset, offset % 3) for offset in range(1, 6001)]
    backlog = take_over([*stored, message(6001)])

    assert fail_all(backlog, range(3)) == [message(6001)]

    assert [len(key.pending) for key in backlog.parked.values()] == [1, 1, 1]
    record = commit(backlog)
    assert len(record.encode()) < 1000
    assert [key.passed_over for key in record.parked.values()] == [1999] * 3


def test_large_first_messages_leave_the_memory_until_they_are_due() -> None:
    stored = [message(1 + key, key, size=MIB) for key in range(20)]
    backlog = take_over([*stored, message(21)], ShardProgress(0, shards=8))
    handled = []
    while found := take(backlog):
        if found in stored:
            backlog.failed(found, "an error", due=100)
        else:
            handled.append(found)

    assert handled == [message(21)]
    assert sum(len(retry[-1].value) for retry in backlog._queues.retries) < 4 * MIB
    assert backlog.failing == 20
    assert not backlog.pages_to_read()

    backlog.release_due(100)
    assert list(backlog.pages_to_read().values()) == [1] * 17


def test_large_message_of_a_timed_out_call_stays_in_memory_for_its_dead_letter() -> None:
    large = message(1, size=MIB)
    backlog = take_over([large, message(2)], ShardProgress(0, shards=32), tries_max=2)
    backlog.hold_keys([take(backlog)])
    backlog.failed(large, "timed out", due=100)
    take(backlog)

    backlog.count_timeout(large, "timed out")

    assert dead_letter_all(backlog) == [large]


def test_series_leaves_out_parked_keys_and_yields_to_their_retries() -> None:
    backlog = take_over(messages(1100, 0))
    fail_all(backlog, range(1))
    backlog.read(messages(2, 0, first=1101))
    assert not backlog.may_lend
    backlog.read([message(1103), message(1104, 0), *messages(3, first=1105)])

    assert backlog.may_lend
    assert backlog.lend() == [message(1103), *messages(3, first=1105)]

    backlog.release_due(100)
    backlog.take_back(1)
    backlog.done(message(1105))
    assert not backlog.may_lend
    assert take_all(backlog) == [message(1, 0), *messages(2, first=1106)]


def test_reading_of_pages_pauses_while_enough_wait_for_a_slot() -> None:
    parked = {f"{key:08x}": ShardProgress(0) for key in range(5)}
    backlog = take_over((), ShardProgress(9, shards=8).with_parked(parked))
    first, second, *others = backlog.pages_to_read()

    assert backlog.read_page(first, [message(1, 0, size=MIB)], 1)
    assert not backlog.read_page(second, [message(2, 1, size=MIB)], 2)
    commit(backlog)
    assert not backlog.pages_to_read()

    backlog.done(take(backlog))
    assert list(backlog.pages_to_read()) == [*others, first]


def test_page_is_listed_before_it_is_delivered_so_a_crash_makes_it_suspect() -> None:
    key = f"{0:08x}"
    backlog = take_over((), ShardProgress(9).with_parked({key: ShardProgress(0)}))
    backlog.pages_to_read()
    backlog.read_page(key, messages(2, 0), 2)
    assert backlog.take(admit_all) is None

    successor = take_over((), ShardProgress.decode(commit(backlog).encode()))
    successor.pages_to_read()
    successor.read_page(key, messages(3, 0), 3)
    commit(successor)

    assert [successor.is_suspect(one) for one in messages(3, 0)] == [True, True, False]


@pytest.mark.parametrize(
    ("per_second", "is_paused", "is_parked"), [(60, False, False), (40, False, True), (0, True, False)]
)
def test_key_without_failures_is_parked_only_if_it_is_slow(per_second: int, is_paused: bool, is_parked: bool) -> None:
    backlog = take_over(messages(3000, 0))
    [running] = take_all(backlog)
    assert backlog.check_pace(0) == 3
    for _ in range(3 * per_second):
        backlog.done(running)
        [running] = take_all(backlog)

    backlog.check_pace(3, is_paused=is_paused)
    take_all(backlog)

    assert bool(backlog.parked) == is_parked


def test_shard_stops_when_it_has_parked_as_many_keys_as_its_record_may_have(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PARKED_MAX", 2)
    backlog = take_over([message(offset, offset // 1000) for offset in range(1, 3500)])

    assert fail_all(backlog, range(4)) == []

    assert len(backlog.parked) == 2
    assert backlog.is_stopped


def test_key_with_a_deferred_message_fills_its_shard() -> None:
    backlog = take_over(messages(1100, 0))
    backlog.defer(take(backlog))
    take_all(backlog)
    backlog.check_pace(0)
    backlog.check_pace(3)

    assert not take_all(backlog)
    assert backlog.is_half_full


def test_delayed_releases_use_no_attempt_and_do_not_trip_the_breaker() -> None:
    backlog = take_over(messages(301))
    for _ in range(300):
        backlog.requeue(take(backlog), due=100)

    assert take(backlog) == message(301)
    record = commit(backlog)
    assert (backlog.failing, record.tries, len(record.due)) == (0, {}, 100)


def test_released_batch_returns_as_one_batch_after_its_longest_delay() -> None:
    backlog = take_over(messages(3, 0), batch=10)
    for one, due in zip(reversed(take_batch(backlog)), [5, 9, None], strict=True):
        backlog.requeue(one, due=due)

    assert backlog.release_due(8) == 9
    assert not take_batch(backlog)
    backlog.release_due(9)
    assert take_batch(backlog) == messages(3, 0)


def test_record_has_the_errors_of_several_keys() -> None:
    backlog = take_over([message(1 + key, key) for key in range(15)])
    fail_all(backlog, range(15))

    record = commit(take_over((), ShardProgress.decode(commit(backlog).encode())))

    assert len(record.errors) == 10
    assert record.failure.id not in record.errors
    assert all(error == f"key {message_id[:8]} is down" for message_id, error in record.errors.items())


def test_retried_dead_letter_that_was_released_ends_when_its_batch_succeeds() -> None:
    pending = message(1, 0)
    letter = message(1, 1)
    backlog = take_over([pending], batch=10)
    backlog.requeue(*take_batch(backlog), due=100)
    backlog.revive([letter], are_all=True)
    backlog.requeue(*take_batch(backlog))

    backlog.all_done(take_batch(backlog))

    assert list(backlog.ended) == [letter]
    assert not commit(backlog).has_handled(pending.offset, pending.id)


def test_shard_stops_committing_when_its_last_parked_key_returns_after_an_empty_page() -> None:
    key = f"{0:08x}"
    backlog = take_over((), ShardProgress(9).with_parked({key: ShardProgress(0)}))
    backlog.pages_to_read()
    backlog.read_page(key, [], 9)
    backlog.read([message(10, 0)])
    backlog.done(backlog.take(admit_all))

    assert not commit(backlog).parked
    assert not backlog.must_be_stored


def test_parking_behind_a_retried_dead_letter_repeats_no_handled_message() -> None:
    backlog = take_over(messages(2, 0))
    backlog.failed(take(backlog), "an error", due=0, final=True)
    backlog.done(take(backlog))
    letter = backlog.dead.popleft()
    backlog.dead_lettered(letter.message)
    backlog.postpone(letter)
    backlog.revive([message(0, 0)], are_all=True)
    backlog.read(messages(1100, 0, first=3))

    fail_all(backlog, range(1))

    [offsets] = commit(backlog).parked.values()
    assert [offsets.has_handled(offset) for offset in (1, 2, 3)] == [False, True, False]
