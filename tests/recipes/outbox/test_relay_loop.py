"""When the relay reads its table, backs off and reports a problem. Its time passes only when a test says so."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvserver.errors import Code
from recipes.client.client import Client as AsyncClient
from recipes.errors import NO_SPACE_TEXT, ClientError, UnavailableError
from recipes.integrations._outbox import held_rows, relay, transfer
from recipes.integrations._outbox.relay import POLL_SECONDS_MIN, PROBLEM_SECONDS
from recipes.sync.bridge import run
from tests.recipes.outbox.manual_clock import ManualClock
from tests.recipes.outbox.shop import rejecting_batches
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_checks")]

POLL = ("timeout", POLL_SECONDS_MIN)
FIRST_BACKOFF = ("sleep", 1)
SECOND_BACKOFF = ("sleep", 2)


@pytest.fixture
def clock(monkeypatch) -> ManualClock:
    """The relay's clock. Its backoff takes one second for each consecutive failure."""
    clock = ManualClock(monkeypatch, relay, held_rows)

    class LinearRetry(relay.Retry):
        async def backoff(self, error=None) -> None:
            self._failures += 1
            await clock.sleep(self._failures)

    monkeypatch.setattr(relay, "Retry", LinearRetry)
    monkeypatch.setattr(relay, "PROBLEM_SECONDS", PROBLEM_SECONDS)
    return clock


def wait_until_idle(clock: ManualClock) -> None:
    """Wait for the two reads of a new relay: after its election, and after the start of its watch."""
    assert [clock.next_timer()[:2] for _ in range(2)] == [POLL, POLL]


@pytest.fixture
def leader(shop, clock):
    """An application whose relay waits for its next poll."""
    shop.svc.start()
    wait_until_idle(clock)
    return shop


def depose(shop) -> None:
    """Make another process the relay."""
    client, election = shop.svc.client, shop.keys().election
    (own,) = client.range(election, prefix=True)
    client.put(f"{election}/successor", "", ttl=60)
    client.delete(own.key)
    until(lambda: not shop.relay.is_leading)


def damage_rows(shop) -> None:
    shop.execute("UPDATE recipes_outbox SET envelope = 'damaged'")


def test_polls_of_an_empty_table_back_off_and_a_row_resets_them(leader, clock):
    intervals = [clock.tick().seconds for _ in range(7)]
    assert intervals == pytest.approx([0.015, 0.045, 0.135, 0.405, 1.215, 1.5, 1.5])
    leader.publish_without_wakeup("x")
    assert clock.tick()[:2] == POLL
    assert (leader.stored(), leader.rows()) == (["x"], 0)


def test_each_wakeup_causes_one_read_and_resets_the_polls(leader, clock):
    for _ in range(2):
        assert clock.tick().seconds > POLL_SECONDS_MIN
        leader.svc.client.put(leader.keys().wake, "")
        assert clock.next_timer()[:2] == POLL


def test_relay_waits_only_after_a_batch_that_is_not_full(leader, clock, monkeypatch):
    for module in (relay, transfer):
        monkeypatch.setattr(module, "BATCH_ROWS_MAX", 2)
    leader.publish_without_wakeup(*"12345")
    statements = leader.record_statements()
    clock.tick()
    assert statements[-2].startswith("DELETE")
    assert leader.stored() == list("12345")


def test_commit_right_after_a_read_causes_another_read(leader, clock, monkeypatch):
    tables = leader.outbox._writer._tables
    read, late = tables.sizes, ["late"]

    def read_and_commit(*args):
        found = read(*args)
        if late:
            leader.publish(late.pop())
        return found

    monkeypatch.setattr(tables, "sizes", read_and_commit)
    clock.tick()
    clock.next_timer()
    assert leader.stored() == ["late"]


@pytest.mark.parametrize("error", [None, UnavailableError("no leader")], ids=["closed", "failed"])
def test_watch_is_reopened_and_the_commits_before_its_start_are_read(shop, clock, monkeypatch, error):
    watch, wake_key = AsyncClient.watch, shop.keys().wake

    class SlowWatch:
        async def started(self) -> None:
            await clock.sleep(100)

        def __aiter__(self):
            return self

        async def __anext__(self) -> None:
            await clock.sleep(200)
            raise error or StopAsyncIteration

    @asynccontextmanager
    async def slow_watch() -> AsyncIterator[SlowWatch]:
        yield SlowWatch()

    def open_watch(client, key, **options):
        return slow_watch() if key == wake_key else watch(client, key, **options)

    monkeypatch.setattr(AsyncClient, "watch", open_watch)
    shop.svc.start()
    start, poll = clock.next_timer(), clock.next_timer()
    assert (start.seconds, poll[:2]) == (100, POLL)
    shop.publish_without_wakeup("before the watch")
    start.expire()
    end, poll = clock.next_timer(), clock.next_timer()
    assert (end.seconds, poll[:2], shop.stored()) == (200, POLL, ["before the watch"])

    end.expire()
    assert clock.next_timer()[:2] == FIRST_BACKOFF
    assert shop.relay.is_leading
    assert clock.tick().seconds == 100


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (UnavailableError("no leader"), "access to the cluster"),
        (ClientError(Code.RESOURCE_EXHAUSTED, NO_SPACE_TEXT), "free space"),
    ],
    ids=["unreachable", "full"],
)
def test_store_failure_is_retried_and_is_a_problem_once_it_lasts(leader, clock, error, remedy):
    # Cause two outages, to check that the second starts with a new backoff and a new grace period.
    for value in "12":
        leader.publish_without_wakeup(value)
        with rejecting_batches(error):
            assert clock.tick(1)[:2] == FIRST_BACKOFF
            assert clock.tick(PROBLEM_SECONDS - 0.5)[:2] == SECOND_BACKOFF
            assert leader.problems() == []
            clock.tick(0.5)
            assert leader.problems() == ["outbox_relay_failing"]
            assert remedy in leader.problem("outbox_relay_failing").remedy
        assert clock.tick(1)[:2] == POLL
        assert leader.problems() == []
    assert (leader.stored(), leader.rows()) == (["1", "2"], 0)


def test_stale_reads_are_retried_with_a_backoff_and_are_a_problem_once_they_last(leader, clock, monkeypatch):
    async def step(_transfer) -> int:
        raise transfer.StaleReadError("the replica lags")

    with monkeypatch.context() as patch:
        patch.setattr(transfer.Transfer, "step", step)
        assert clock.tick(1)[:2] == FIRST_BACKOFF
        assert clock.tick(PROBLEM_SECONDS)[:2] == SECOND_BACKOFF
        assert "replica" in leader.problem("outbox_relay_failing").remedy
    assert clock.tick(1)[0] == "timeout"
    assert leader.problems() == []


def test_batch_that_another_txn_has_superseded_is_retried_in_the_same_term(leader, clock):
    election = leader.keys().election
    term = leader.svc.client.range(election, prefix=True).first
    leader.svc.client.put(leader.keys().stored, '[[0, "another row"]]')
    leader.publish_without_wakeup("x")
    assert clock.tick()[:2] == FIRST_BACKOFF
    assert leader.stored() == []
    assert clock.tick()[:2] == POLL
    assert (leader.stored(), leader.problems()) == (["x"], [])
    assert leader.svc.client.range(election, prefix=True).first.create_revision == term.create_revision


def test_deposed_relay_ends_its_problems_and_its_late_txn_is_rejected(leader, clock):
    leader.publish_without_wakeup("stuck")
    damage_rows(leader)
    clock.tick(1)
    clock.tick(PROBLEM_SECONDS)
    leader.publish_without_wakeup("late")
    with rejecting_batches(UnavailableError("no leader")) as delayed:
        clock.tick(1)
        clock.tick(PROBLEM_SECONDS)
    assert sorted(leader.problems()) == ["outbox_relay_failing", "outbox_row_stuck"]
    depose(leader)
    leader.wait_until_healthy()
    assert not run(delayed[0]())
    assert (leader.stored(), leader.rows()) == ([], 2)


@pytest.mark.parametrize("denied", ["SELECT recipes_outbox_id.", "SELECT recipes_outbox.", "DELETE"])
def test_process_that_cannot_use_the_table_is_no_candidate_until_it_can(shop, clock, denied):
    election = shop.keys().election
    shop.publish_without_wakeup("x")
    with shop.failing(denied):
        shop.svc.start()
        assert clock.next_timer()[:2] == FIRST_BACKOFF
        assert clock.tick(PROBLEM_SECONDS - 0.5)[:2] == SECOND_BACKOFF
        assert shop.problems() == []
        clock.tick(0.5)
        assert shop.problems() == ["outbox_relay_failing"]
        assert "access to the database" in shop.problem("outbox_relay_failing").remedy
        assert (list(shop.svc.client.range(election, prefix=True)), shop.stored()) == ([], [])
    assert clock.tick()[:2] == POLL
    assert (shop.stored(), shop.problems()) == (["x"], [])


def test_problem_of_a_standby_ends_when_it_can_use_the_table_again(shop, clock):
    shop.svc.client.put(f"{shop.keys().election}/other", "", ttl=60)
    with shop.failing():
        shop.svc.start()
        clock.next_timer()
        backoff = clock.tick(PROBLEM_SECONDS)
        assert shop.problems() == ["outbox_relay_failing"]
    backoff.expire()
    until(lambda: shop.svc.client.range(shop.keys().election, prefix=True).count == 2)
    assert (shop.problems(), shop.relay.is_leading) == ([], False)


def test_relay_whose_database_fails_resigns_and_campaigns_again_after_a_backoff(leader, clock):
    election = leader.keys().election
    leader.publish_without_wakeup("x")
    with leader.failing("DELETE"):
        assert clock.tick()[:2] == FIRST_BACKOFF
    assert not leader.relay.is_leading
    until(lambda: not leader.svc.client.range(election, prefix=True).count)
    assert clock.tick()[:2] == POLL
    assert (leader.stored(), leader.rows()) == (["x"], 0)


def test_stop_ends_the_problem_and_a_restart_has_a_new_grace_period(shop, clock):
    with shop.failing():
        with shop.svc:
            clock.next_timer()
            clock.tick(PROBLEM_SECONDS)
            assert shop.problems() == ["outbox_relay_failing"]
        assert shop.problems() == []
        with shop.svc:
            clock.next_timer()
            assert shop.problems() == []


def test_missing_table_is_a_problem_without_a_grace_period(open_shop, sqlite_url, clock):
    shop = open_shop(sqlite_url, creates_tables=False)
    shop.svc.start()
    clock.next_timer()
    assert shop.problems() == ["outbox_relay_failing"]


def test_held_rows_are_a_problem_once_they_last_and_until_the_last_is_gone(leader, clock):
    def cause_after(seconds: float) -> str:
        clock.tick(seconds)
        return "".join(problem.cause for problem in leader.svc.health().problems)

    leader.publish_without_wakeup(*"123")
    damage_rows(leader)
    assert cause_after(1) == ""
    assert cause_after(PROBLEM_SECONDS - 0.5) == ""
    assert cause_after(0.5).endswith("with its key wait, and 2 more rows are stuck")
    leader.execute("DELETE FROM recipes_outbox WHERE seq = 1")
    assert cause_after(1).endswith("and 1 more rows are stuck")
    leader.execute("DELETE FROM recipes_outbox WHERE seq = 2")
    assert cause_after(1).endswith("with its key wait")
    leader.execute("DELETE FROM recipes_outbox")
    assert cause_after(1) == ""
