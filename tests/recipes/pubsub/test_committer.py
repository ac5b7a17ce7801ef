"""A shard's commits: after a lost claim, a lost response or a rejection, and on a full store."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import Iterable

import pytest
import pytest_asyncio

from kvserver.errors import Code, RequestTooLargeError
from recipes import Client, ClientError, Message, OutcomeUnknownError, SessionLostError, Topic
from recipes.client.txn import Put
from recipes.pubsub.consumer_group import committer as committer_module
from recipes.pubsub.consumer_group.committer import Committer, convert_due_times
from recipes.pubsub.consumer_group.dead_letters import DeadLetters
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.shard_state.backlog import Backlog
from tests.recipes.pubsub.backlogs import message, messages, take_all, take_over
from tests.recipes.pubsub.groups import KEYS
from tests.recipes.pubsub.shards import (
    LETTERS,
    RECORD,
    REVIVED,
    SKIPS,
    Claim,
    Network,
    Request,
    count_keys,
    denied,
    logged_levels,
    put_messages,
    put_revived,
    store_full,
)
from tests.recipes.unreliable import Deliver, lose_response
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

LOST = KEYS.lost("billing")


def response_lost() -> ClientError:
    return OutcomeUnknownError(Code.UNAVAILABLE, "the response was lost")


def too_large() -> ClientError:
    return ClientError(Code.INVALID_ARGUMENT, RequestTooLargeError.message)


class ManualShard:
    """A committer with its backlog. The test takes the place of the shard's loop."""

    def __init__(self, kv: Client, claim: Claim) -> None:
        self.kv = kv
        self.claim = claim
        self.network = Network(kv)
        self.backlog: Backlog = take_over(record=ShardProgress(0, shards=1))
        self.letters = DeadLetters(self.network, KEYS, "billing")
        self.committer = Committer(self.network, KEYS, "billing", self.letters, claim, self.backlog, 0)

    def deliver(self, stored: Iterable[Message]) -> list[Message]:
        self.backlog.read(list(stored))
        return take_all(self.backlog)

    def handle(self, stored: Iterable[Message]) -> None:
        for one in self.deliver(stored):
            self.backlog.done(one)

    def reject(self, delivered: Iterable[Message], reason: str = "unwanted", traceback: str = "") -> None:
        for one in delivered:
            self.backlog.failed(one, reason, due=0, final=True, traceback=traceback)

    async def revive(self, revived: list[Message]) -> list[Message]:
        await self.kv.txn(then=[Put(f"{REVIVED}{one.id}/{one.offset}", "") for one in revived])
        self.backlog.revive(revived, are_all=True)
        return take_all(self.backlog)

    async def record(self) -> ShardProgress:
        return ShardProgress.decode((await self.kv.get(RECORD)).value)

    async def lost_count(self) -> int:
        count = await self.kv.get(LOST)
        return 0 if count is None else int(count.value)


@pytest_asyncio.fixture
async def shard(kv: Client) -> ManualShard:
    """Return a shard whose takeover is committed."""
    shard = ManualShard(kv, await Claim.acquire(kv))
    await shard.committer.commit()
    return shard


# Tests of an owner that has lost its shard.


async def test_commit_that_arrives_after_the_members_claim_was_deleted_is_not_applied(kv, monkeypatch):
    async def depose_and_deliver(deliver: Deliver) -> None:
        await kv.delete(KEYS.partitions("billing") + "claims/", prefix=True)
        await deliver()

    topic = Topic(kv, "orders")
    await topic.publish("event")
    async with topic.consume("billing", shards=1) as member:
        delivery = await member.next(SECONDS_MAX)
        lose_response(monkeypatch, LETTERS.encode(), depose_and_deliver)
        with pytest.raises(SessionLostError):
            await delivery.reject("unwanted")
        assert await member.dead_letters() == []


@pytest.mark.parametrize("change", ["nothing", "ack", "letter", "oversized letter", "release"])
async def test_deposed_owner_writes_nothing_although_its_successor_has_not_written_yet(kv, shard, change):
    if change == "ack":
        shard.handle([message(1)])
    elif change.endswith("letter"):
        shard.reject(shard.deliver([message(1)]))
    if change == "oversized letter":
        shard.network.fail("commit", too_large())
    await Claim.acquire(kv)
    before = list(await kv.range("topics", prefix=True))
    with pytest.raises(SessionLostError):
        await shard.committer.commit(releases=change == "release")
    assert list(await kv.range("topics", prefix=True)) == before


async def test_deposed_owner_does_not_create_the_record(kv):
    shard = ManualShard(kv, await Claim.acquire(kv))
    await Claim.acquire(kv)
    with pytest.raises(SessionLostError):
        await shard.committer.commit()
    assert await kv.get(RECORD) is None


async def test_owner_does_not_overwrite_a_record_that_another_client_has_changed(kv, shard):
    await kv.put(RECORD, ShardProgress(99).encode())
    with pytest.raises(SessionLostError):
        await shard.committer.commit()
    assert (await shard.record()).offset == 99


async def test_owner_stops_retrying_once_it_knows_that_its_claim_is_lost(shard):
    async def lose_claim(_: Request) -> None:
        shard.claim.lost.set()
        raise response_lost()

    shard.handle([message(1)])
    shard.network.intercept("commit", lose_claim)
    with pytest.raises(SessionLostError):
        await shard.committer.commit()
    assert (await shard.record()).offset == 0


# Tests of failed requests.


@pytest.mark.parametrize("releases", [False, True])
@pytest.mark.parametrize("is_applied", [False, True])
async def test_commit_whose_response_is_lost_is_applied_exactly_once(kv, shard, is_applied, releases):
    await kv.put(KEYS.floor, "1")
    shard.reject(shard.deliver([message(1)]))
    shard.network.fail("commit", response_lost(), is_applied=is_applied)
    await shard.committer.commit(releases=releases)
    stored = await kv.get(RECORD)
    assert (stored.version, stored.mod_revision) == (2, shard.committer.revision)
    assert (await shard.record()).owner == (0 if releases else shard.claim.fencing_token)
    assert (await count_keys(kv, LETTERS), await shard.lost_count()) == (1, -1)


async def test_commit_follows_a_cancelled_one_that_was_applied_and_resolves_its_waiters(shard):
    shard.handle([message(1)])
    committed = shard.committer.committed()
    held = shard.network.hold("commit", is_applied=True)
    committing = asyncio.create_task(shard.committer.commit())
    await held.arrival()
    committing.cancel()
    await asyncio.wait([committing])
    assert committing.cancelled()
    assert not committed.done()

    shard.handle([message(2)])
    await shard.committer.commit()
    assert (await shard.record()).offset == 2
    assert committed.result() is None


@pytest.mark.parametrize("write", ["letter", "deletion"])
async def test_rejected_commit_fails_its_waiters_and_its_writes_are_repeated_first(kv, shard, write):
    if write == "letter":
        shard.reject(shard.deliver([message(1)]))
    else:
        shard.backlog.done(*await shard.revive([message(1)]))
    [later] = shard.deliver([message(2)])
    committed = shard.committer.committed()
    shard.network.fail("commit", denied())
    with pytest.raises(ClientError) as raised:
        await shard.committer.commit()
    assert committed.exception() is raised.value
    assert shard.committer.is_dirty

    shard.reject([later])
    await shard.committer.commit()
    assert (await count_keys(kv, LETTERS), await count_keys(kv, REVIVED)) == (write == "letter", 0)
    assert (await shard.record()).left == [2]


async def test_letter_that_is_too_large_for_the_commit_is_written_before_it(shard):
    shard.reject(shard.deliver([message(1, size=9)]))
    shard.network.fail("commit", too_large())
    await shard.committer.commit()
    assert list(shard.network.requests("commit")[-1].puts) == [RECORD]
    assert [letter.message for letter in await shard.letters.read(limit=9, timeout=None)] == [message(1, size=9)]


async def test_record_that_is_too_large_is_an_error(shard):
    shard.network.fail("commit", too_large())
    with pytest.raises(ClientError):
        await shard.committer.commit()


async def test_letter_with_an_unknown_outcome_stays_in_the_commit(shard):
    shard.reject(shard.deliver([message(1)]))
    shard.network.fail("commit", response_lost())
    await shard.committer.commit()
    assert LETTERS + message(1).id in shard.network.requests("commit")[-1].puts


# Tests of when a commit is due, and of the callers that wait for it.


async def test_commit_is_due_at_once_for_a_waiter_or_a_letter_and_otherwise_after_a_batching_delay(kv):
    shard = ManualShard(kv, await Claim.acquire(kv))
    committer = shard.committer
    clock = asyncio.get_running_loop().time
    assert committer.due == math.inf
    committer.is_dirty = True
    assert committer.due <= clock()

    began = clock()
    await committer.commit()
    assert committer.due == math.inf
    committer.is_dirty = True
    assert began + 0.05 <= committer.due <= clock() + 0.05

    committer.committed()
    assert committer.due == -math.inf
    await committer.commit()
    assert committer.due == math.inf
    shard.reject(shard.deliver([message(1)]))
    assert committer.due == -math.inf


async def test_commit_does_not_cover_what_is_settled_while_it_is_in_flight(kv, shard):
    await kv.put(KEYS.floor, "2")
    first, second = shard.deliver(messages(2))
    shard.backlog.done(first)
    held = shard.network.hold("commit")
    committing = asyncio.create_task(shard.committer.commit())
    await held.arrival()
    shard.backlog.done(second)
    committed = shard.committer.committed()
    held.proceed.set()
    await committing
    assert (committed.done(), await shard.lost_count()) == (False, -1)
    await shard.committer.commit()
    assert (committed.done(), await shard.lost_count()) == (True, -2)


async def test_cancelled_waiter_does_not_keep_the_others_waiting(shard):
    shard.committer.committed().cancel()
    committed = shard.committer.committed()
    await shard.committer.commit()
    assert committed.result() is None


async def test_close_fails_the_waiters_that_no_commit_has_covered(shard):
    committed = shard.committer.committed()
    error = SessionLostError("released")
    shard.committer.close(error)
    assert committed.exception() is error


# Tests of the limits on a txn's size.


async def test_commit_has_at_most_45_deletions_90_extra_writes_and_20_finished_skips(kv, shard):
    skipped = messages(21)
    await kv.txn(then=[Put(SKIPS + one.id, "") for one in skipped])
    shard.handle(skipped)
    rejected = shard.deliver(messages(46, first=100))
    for one in await shard.revive(messages(46, first=200)):
        shard.backlog.done(one)
    shard.reject(rejected)
    shard.backlog.skip({one.id: one.offset for one in skipped})
    committed = shard.committer.committed()

    for expected, is_covered in [([1, 45, 1], False), ([0, 46, 0], True)]:
        await shard.committer.commit()
        assert [await count_keys(kv, prefix) for prefix in (REVIVED, LETTERS, SKIPS)] == expected
        assert committed.done() is is_covered
    await shard.committer.commit()
    assert len(shard.network.requests("commit")[-1].operations) == 2


@pytest.mark.parametrize(("limit", "written"), [("tiny", 1), ("one byte short", 1), ("exact", 2)])
async def test_letters_of_a_commit_are_bounded_in_bytes_but_one_always_fits(kv, shard, monkeypatch, limit, written):
    shard.reject(shard.deliver(messages(3, size=100)))
    [put] = shard.letters.letter(shard.backlog.dead[0])
    two_letters = 2 * (len(put.key) + len(put.value))
    limits = {"tiny": 1, "one byte short": two_letters - 1, "exact": two_letters}
    monkeypatch.setattr(committer_module, "LETTER_BYTES_MAX", limits[limit])
    await shard.committer.commit()
    assert await count_keys(kv, LETTERS) == written


# Tests of revived messages, which are dead letters that are delivered again.


async def test_revived_message_that_fails_again_is_deleted_in_the_txn_of_its_letter(kv, shard):
    assert shard.committer.revived_deleted_at == 0
    shard.reject(await shard.revive([message(1)]))
    await shard.committer.commit()
    assert (await count_keys(kv, REVIVED), await count_keys(kv, LETTERS)) == (0, 1)
    assert shard.committer.revived_deleted_at == (await kv.get(RECORD)).mod_revision

    assert await shard.revive([message(1)]) == [message(1)]
    await shard.committer.commit()
    assert await count_keys(kv, REVIVED) == 1


@pytest.mark.parametrize(("error", "requests_left"), [(response_lost(), 1), (denied(), 0)], ids=["outage", "denied"])
async def test_failed_check_for_a_revived_copy_of_a_skipped_message_does_not_fail_the_commit(
    kv, shard, error, requests_left
):
    skipped = message(1)
    shard.handle([skipped])
    await put_revived(kv, skipped)
    await kv.put(SKIPS + skipped.id, str(skipped.offset))
    shard.backlog.skip({skipped.id: skipped.offset})
    shard.network.fail("txn", error)
    await shard.committer.commit()
    assert await count_keys(kv, SKIPS) == requests_left


async def test_letter_of_a_revived_message_is_not_separated_from_its_deletion_by_a_crowded_txn(kv, shard):
    rejected, *handled = await shard.revive(messages(47))
    for one in handled:
        shard.backlog.done(one)
    shard.reject([rejected])
    await shard.committer.commit()
    assert await count_keys(kv, REVIVED + rejected.id) == 0
    assert (await count_keys(kv, REVIVED), await count_keys(kv, LETTERS)) == (1, 1)


# Tests of commits on a full store.


def contents(request: Request) -> set[str]:
    """Name the optional parts of a commit."""
    record = request.record
    parts = {"failure": record.failure, "due": record.due, "done": record.done, "tries": record.tries}
    for key, value in request.puts.items():
        if key.startswith(LETTERS):
            letter = json.loads(value)
            parts |= {f"letter of {len(letter['error'])}": True, "traceback": letter.get("traceback")}
    return {name for name, part in parts.items() if part}


async def attempts_on_a_full_store(shard: ManualShard) -> list[set[str]]:
    """Reject every attempt of one commit, and return the contents of each."""
    earlier = len(shard.network.requests("commit"))
    for _ in range(10):
        shard.network.fail("commit", store_full())
    with pytest.raises(ClientError):
        await shard.committer.commit()
    return [contents(request) for request in shard.network.requests("commit")[earlier:]]


async def test_commit_on_a_full_store_is_repeated_with_less_and_less(shard):
    handled, failing, rejected = shard.deliver([message(1, key, place=key) for key in range(3)])
    shard.backlog.done(handled)
    shard.backlog.failed(failing, "an error", due=0)
    shard.reject([rejected], "x" * 100, "a traceback")
    assert await attempts_on_a_full_store(shard) == [
        {"tries", "due", "done", "letter of 100", "traceback", "failure"},
        {"tries", "due", "done", "letter of 100"},
        {"tries", "due", "done", "letter of 60"},
        {"tries", "due", "done"},
        {"tries"},
        set(),
    ]


@pytest.mark.parametrize(
    ("change", "attempts"),
    [
        ("retry", [{"tries", "due", "failure"}, {"tries", "due"}, {"tries"}, set()]),
        ("part of a batch", [{"done"}, set()]),
        ("short error", [{"letter of 60"}, set()]),
        ("traceback", [{"letter of 8", "traceback"}, {"letter of 8"}, set()]),
    ],
)
async def test_commit_on_a_full_store_is_never_repeated_unchanged(shard, change, attempts):
    first, _ = shard.deliver([message(1, 0), message(1 if change == "part of a batch" else 2, 1)])
    if change == "retry":
        shard.backlog.failed(first, "an error", due=0)
    elif change == "part of a batch":
        shard.backlog.done(first)
    elif change == "short error":
        shard.reject([first], "x" * 60)
    else:
        shard.reject([first], traceback="a traceback")
    assert await attempts_on_a_full_store(shard) == attempts


async def test_full_store_gets_only_the_offset_of_the_oldest_parked_key_in_the_end(shard, monkeypatch):
    monkeypatch.setattr("recipes.pubsub.consumer_group.shard_state.backlog.LEFT_MAX", 2)
    [first] = shard.deliver([message(1, 0)])
    shard.backlog.failed(first, "an error", due=10**9)
    shard.backlog.done(*shard.deliver([message(2, 0), message(3, 0), message(4)]))

    await attempts_on_a_full_store(shard)

    *fuller, last = [request.record for request in shard.network.requests("commit")][-4:]
    assert all(record.parked and record.has_handled(4) for record in fuller)
    assert (last.offset, last.reached, last.parked) == (0, 0, {})


async def test_first_record_is_created_from_the_reserve_of_a_full_store(kv):
    shard = ManualShard(kv, await Claim.acquire(kv))
    shard.network.fail("commit", store_full())
    await shard.committer.commit()
    assert (await shard.record()).owner == shard.claim.fencing_token


async def test_first_record_is_written_together_with_its_letters(kv):
    shard = ManualShard(kv, await Claim.acquire(kv))
    shard.reject(shard.deliver([message(1)]))
    await shard.committer.commit()
    assert await count_keys(kv, LETTERS) == 1


async def test_postponed_letter_stays_pending_and_is_due_again_after_a_second(shard):
    clock = asyncio.get_running_loop().time
    shard.reject(shard.deliver([message(1)]))
    shard.network.fail("commit", store_full())
    began = clock()
    await shard.committer.commit()
    assert began + 1 <= shard.committer.due <= clock() + 1
    assert (await shard.record()).left == [1]


@pytest.mark.parametrize(("seconds", "releases"), [(3600, False), (0, True)], ids=["too early", "release"])
async def test_postponed_letter_is_not_attempted_early_or_by_a_release(kv, shard, monkeypatch, seconds, releases):
    monkeypatch.setattr(committer_module, "POSTPONED_SECONDS", seconds)
    shard.reject(shard.deliver([message(1)]))
    shard.network.fail("commit", store_full())
    await shard.committer.commit()
    await shard.committer.commit(releases=releases)
    assert await count_keys(kv, LETTERS) == 0


async def test_postponed_letters_are_warned_of_once_and_resume_in_growing_groups(kv, shard, monkeypatch, caplog):
    monkeypatch.setattr(committer_module, "POSTPONED_SECONDS", 0)
    shard.reject(shard.deliver(messages(12)))
    for _ in range(3):
        shard.network.fail("commit", store_full())
        await shard.committer.commit()
        assert logged_levels(caplog) == ["WARNING"]
    written = []
    for _ in range(3):
        await shard.committer.commit()
        written.append(await count_keys(kv, LETTERS))
    assert written == [1, 4, 11]
    assert logged_levels(caplog).count("ERROR") == 11


async def test_revived_message_keeps_its_key_while_its_letter_is_postponed(kv, shard, monkeypatch):
    monkeypatch.setattr(committer_module, "POSTPONED_SECONDS", 0)
    shard.reject(await shard.revive([message(1)]))
    shard.network.fail("commit", store_full())
    for expected in [(1, 0), (0, 1)]:
        await shard.committer.commit()
        assert (await count_keys(kv, REVIVED), await count_keys(kv, LETTERS)) == expected


# Tests of messages that retention has already counted as lost.


@pytest.mark.parametrize(("can_read", "correction"), [(True, -3), (False, -5)])
async def test_lost_count_is_corrected_once_for_each_handled_message_that_was_deleted(kv, shard, can_read, correction):
    stored = [await put_messages(kv, *keys) for keys in ([1], [2, 3], [4], [5], [6])]
    for one in (*stored[1], *stored[2], *stored[4]):
        await kv.delete(KEYS.messages + one.id)
    await kv.put(KEYS.floor, str(stored[3][0].offset))
    shard.handle(one for together in stored for one in together)
    if not can_read:
        shard.network.fail("range", denied())
    for _ in range(2):
        await shard.committer.commit()
        assert await shard.lost_count() == correction


async def test_message_that_is_deleted_after_its_commit_was_never_counted_as_lost(kv, shard):
    async def trim_first(request: Request) -> object:
        await kv.delete(KEYS.messages, prefix=True)
        return await request.send()

    [stored] = await put_messages(kv, 1)
    await kv.put(KEYS.floor, str(stored.offset))
    shard.handle([stored])
    shard.network.intercept("range", trim_first)
    await shard.committer.commit()
    assert await kv.get(LOST) is None


async def test_messages_of_one_txn_that_expire_at_different_times_are_each_corrected_only_if_counted(kv, shard):
    counted, uncounted, _ = together = await put_messages(kv, 1, 2, 3)
    await kv.delete(KEYS.messages + counted.id)
    await kv.put(KEYS.floor, str(counted.offset))
    await kv.delete(KEYS.messages + uncounted.id)
    shard.handle(together)
    await shard.committer.commit()
    assert await shard.lost_count() == -1


# Tests of the due times of retries.


async def test_due_times_are_converted_between_the_loops_clock_and_the_clusters(kv, monkeypatch):
    async def cluster_time(_: Client) -> float:
        return 2e9

    clock = asyncio.get_running_loop().time
    monkeypatch.setattr(committer_module, "servers_now", cluster_time)
    began = clock()
    stored = await convert_due_times(kv, ShardProgress(0, due={"id": began + 50}), to_cluster=True)
    loaded = await convert_due_times(kv, ShardProgress(0, due={"id": 2e9 + 50}), to_cluster=False)
    tolerance = clock() - began + 0.002
    assert stored.due["id"] == pytest.approx(2e9 + 50, rel=0, abs=tolerance)
    assert loaded.due["id"] == pytest.approx(began + 50, rel=0, abs=tolerance)


async def test_due_time_is_stored_on_the_clusters_clock(shard):
    due = asyncio.get_running_loop().time() + 3600
    shard.backlog.failed(*shard.deliver([message(1)]), "an error", due=due)
    await shard.committer.commit()
    assert (await shard.record()).due[message(1).id] == pytest.approx(time.time() + 3600, rel=0, abs=SECONDS_MAX)


async def test_record_without_due_times_does_not_need_the_clusters_clock(shard, monkeypatch):
    monkeypatch.setattr(committer_module, "servers_now", None)
    await shard.committer.commit()
