"""The checkers of the chaos campaign, on good and bad histories."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from tests.campaigns.chaos.history import FAULTS, DeadLetter, History, Write
from tests.campaigns.chaos.names import (
    EXCLUSIVE,
    FILES,
    HANDOFF,
    ORDERS,
    REVIVED,
    SERVICE_CRON,
    SERVICE_LEADER,
    SHIP,
    STYLES,
)
from tests.campaigns.chaos.task_calls import EXPORT, INDEX

pytestmark = pytest.mark.slow


@pytest.fixture
def history() -> History:
    """A clean history of one round, with tokens and revisions below 100."""
    kinds = [(activity, style) for activity in (*EXCLUSIVE, SHIP, ORDERS, FILES) for style in STYLES]
    writes = [Write(activity, style, f"handoff-{style}", 50, 50) for activity in (HANDOFF, ORDERS) for style in STYLES]
    writes += [Write(INDEX, "async", "key.1", 60, 60), Write(EXPORT, "async", "export-1", 61, 61)]
    writes += [Write(*kind, "-".join(kind), number, number) for number, kind in enumerate(kinds)]
    return History(
        writes=writes,
        published=[f"handoff-{style}" for style in STYLES],
        dead_letters=[DeadLetter(FILES, "poison-0", 3)],
        put=["orders-async", "poison-0"],
        rejected=["order-never-sent"],
        sent=["notify-1", "news-1"],
        handled=["notify-1", "news-1", "news-1", "news-whose-publish-failed"],
        cron_runs=["03:00", "03:01"],
        scheduled_calls=[["steady", 1, "a", 1], ["steady", 1, "a", 1], ["steady", 2, "b", 2], ["edited", 9, "c", 9]],
        crashes=[{"a-0": 1}, {}, {}],
        limit_events=[(kind, "1") for kind in ["began"] * 4 + ["allowed"] * 2 + ["rejected", "won"]],
        interrupts=["threads/write", "gevent/write"],
        faults=Counter(FAULTS),
        rounds=1,
    )


def failed_checks(history: History) -> set[str]:
    return {violation.partition(":")[0] for violation in history.violations()}


def write(history: History, activity: str, *subjects_and_tokens: tuple[str, int]) -> None:
    """Add writes in this order of revisions, but not in this order in the list."""
    for revision, (subject, token) in enumerate(subjects_and_tokens, 200):
        history.writes.insert(0, Write(activity, "async", subject, token, revision))


@pytest.mark.parametrize("published", [["handoff-async"], ["handoff-async", *["handoff-blocking"] * 2]])
def test_chaos_checker_fails_when_a_transactional_publish_is_missing_or_duplicated(
    history: History, published: list[str]
) -> None:
    assert failed_checks(replace(history, published=published)) == {"hand-off"}


def test_chaos_checker_fails_when_a_worker_reported_an_ordering_violation(history: History) -> None:
    assert failed_checks(replace(history, findings=["order: a write was overtaken"])) == {"order"}


@pytest.mark.parametrize(
    ("kinds", "check"),
    [(["began", "allowed"] * 4, "limit"), (["began", "rejected"], "limit"), (["won", "won"], "if_absent")],
)
def test_chaos_checker_fails_on_a_wrong_rate_limit_decision_or_two_put_if_absent_winners(
    history: History, kinds: list[str], check: str
) -> None:
    history.limit_events += [(kind, "2") for kind in kinds]
    assert failed_checks(history) == {check}


def test_chaos_checker_fails_a_run_that_did_not_interrupt_every_kind_of_worker(history: History) -> None:
    assert failed_checks(replace(history, interrupts=["threads/write"])) == {"too little work"}


def test_chaos_checker_accepts_a_clean_history(history: History) -> None:
    assert history.violations() == []


@pytest.mark.parametrize(
    ("activity", "writes", "failed"),
    [
        ("lock", [("a", 101), ("a", 101), ("b", 102), ("b", 102)], set()),
        # The paused holder has only one write, because the lock's guard rejected its second one.
        ("lock", [("paused", 101), ("b", 102), ("b", 102)], set()),
        ("lock", [("a", 101), ("b", 102), ("a", 101)], {"exclusion"}),
        ("shared", [("a", 101), ("b", 101), ("b", 101), ("a", 101)], {"exclusion", "fencing"}),
        ("cron", [("a", 101), ("b", 102), ("a", 101)], {"exclusion"}),
        ("leader", [("a", 101), ("b", 102), ("a", 101)], {"one leader"}),
        ("lock", [("a", 102), ("b", 101)], {"fencing"}),
        ("leader", [("a", 101), ("b", 101)], {"fencing"}),
        (SERVICE_LEADER, [("a", 101), ("b", 102), ("a", 101)], {"one leader"}),
        (SERVICE_CRON, [("a", 102), ("b", 101)], {"fencing"}),
        (SHIP, [("order-1", 101), ("order-1", 102)], {"exactly once"}),
        (ORDERS, [("order-1", 102), ("order-2", 101)], set()),
        (ORDERS, [("order-1", 101), ("order-1", 102)], {"exactly once"}),
        (ORDERS, [("order-never-sent", 101)], {"rejected item"}),
        # The poison item is both acknowledged and dead-lettered.
        (FILES, [("poison-0", 101)], {"exactly once"}),
        # The hand-off's state was written twice.
        (HANDOFF, [("handoff-async", 101)], {"hand-off"}),
        # The hand-off's state was written, but the rest of the hand-off was not.
        (HANDOFF, [("handoff-1", 101)], {"hand-off"}),
        (ORDERS, [("handoff-1", 101)], {"hand-off"}),
        (REVIVED, [("-", 101)], {"leftover"}),
    ],
)
def test_chaos_write_checkers_detect_bad_histories(
    history: History, activity: str, writes: list[tuple[str, int]], failed: set[str]
) -> None:
    write(history, activity, *writes)
    assert failed_checks(history) == failed


def test_chaos_exactly_once_check_fails_on_a_duplicate_write(history: History) -> None:
    history.writes[-1] = replace(history.writes[-1], times=2)
    assert failed_checks(history) == {"exactly once"}


@pytest.mark.parametrize(
    ("letter", "poisoned", "failed"),
    [
        # The item's workers were killed in all three attempts, and no poison item was involved.
        (DeadLetter(FILES, "b-0", 3), [], set()),
        # A poison item crashed the first two attempts, but an ordinary kill ended the last one.
        (DeadLetter(FILES, "b-0", 3), [1, 2], set()),
        (DeadLetter(FILES, "b-0", 3), [3], {"healthy dead letter"}),
        (DeadLetter(FILES, "b-0", 2), [], {"healthy dead letter"}),
        (DeadLetter(ORDERS, "order-1", 1000), [], {"healthy dead letter"}),
    ],
)
def test_chaos_checker_accepts_a_dead_lettered_item_only_if_worker_crashes_explain_it(
    history: History, letter: DeadLetter, poisoned: list[int], failed: set[str]
) -> None:
    history.dead_letters.append(letter)
    history.crashes += [{letter.item: attempt} for attempt in poisoned]
    assert failed_checks(history) == failed


@pytest.mark.parametrize(
    ("evidence", "value", "check"),
    [
        ("put", "order-1", "lost item"),
        ("sent", "news-2", "lost item"),
        ("cron_runs", "03:00", "cron"),
        ("leftovers", "lease 7", "leftover"),
        ("errors", "a worker exited", "error"),
    ],
)
def test_chaos_checker_reports_lost_items_bad_cron_runs_leftovers_and_errors_by_category(
    history: History, evidence: str, value: str, check: str
) -> None:
    getattr(history, evidence).append(value)
    assert failed_checks(history) == {check}


def test_chaos_checker_fails_a_run_with_too_little_work(history: History) -> None:
    assert failed_checks(History()) == {"too little work"}
    assert failed_checks(replace(history, rounds=5)) == {"too little work"}
    assert failed_checks(replace(history, faults=Counter(FAULTS[1:]))) == {"too little work"}
    async_only = [write for write in history.writes if write.style == "async"]
    assert failed_checks(replace(history, writes=async_only, published=["handoff-async"])) == {"too little work"}


@pytest.mark.parametrize(
    ("call", "checks"),
    [(["edited", 9, "d", 9], {"schedule"}), (["steady", 4, "d", 5], {"schedule"}), (["steady", 4, "d", 63.5], set())],
    ids=["repeated", "lost", "skipped after an outage"],
)
def test_chaos_checker_requires_each_scheduled_time_to_be_enqueued_once(
    history: History, call: list[object], checks: set[str]
) -> None:
    history.scheduled_calls.append(call)
    assert failed_checks(history) == checks
