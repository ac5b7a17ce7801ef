"""Which items competing consumers try to claim."""

from __future__ import annotations

import pytest

from recipes.jobs.queue.consuming import claims as module
from recipes.jobs.queue.consuming.claims import CHOICES, FRESH_SECONDS, JOBS_MAX, PREFETCH_CHOICES, Candidates
from recipes.jobs.queue.scan import QueueScan
from recipes.jobs.queue.store import ItemPosition

FREE = [ItemPosition(100, True, number, str(number), f"ready/{number}", 1) for number in range(2 * PREFETCH_CHOICES)]


def contended(*, prefetch: int = 0) -> Candidates:
    candidates = Candidates()
    candidates.prefetch = prefetch
    candidates.learn(QueueScan(FREE, True, None, revision=2, at=0.0, unlisted=1000, claimed_at=2))
    return candidates


@pytest.mark.parametrize(("prefetch", "choices"), [(0, CHOICES), (19, PREFETCH_CHOICES)])
def test_contended_queue_claim_tries_the_oldest_items_first_with_later_items_as_fallbacks(
    prefetch: int, choices: int
) -> None:
    candidates = contended(prefetch=prefetch)
    batches = [candidates.chains(19) for _ in range(500)]
    assert all([chain[0] for chain in chains] == FREE[:19] for chains in batches)
    assert {place for chains in batches for chain in chains for place in chain} == set(FREE[:choices])
    assert candidates.to_read(19) == choices


def test_queue_consumer_reuses_its_scan_result_after_a_contended_claim_until_it_is_stale(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "now", lambda: 0.0)
    candidates = contended()
    chains = candidates.chains(1)
    candidates.record_txn(chains, {chains[0][-1]}, 3)
    assert candidates.suffice(1)
    assert set(FREE) - set(candidates.free) == {chains[0][0], chains[0][-1]}
    monkeypatch.setattr(module, "now", lambda: FRESH_SECONDS)
    assert not candidates.suffice(1)


def test_full_batch_falls_back_to_the_next_batch_while_a_competitor_was_seen_recently(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "now", lambda: 0.0)
    candidates = contended(prefetch=JOBS_MAX)
    chains = candidates.chains(9)
    assert [[*batch] for batch in zip(*chains, strict=True)] == [FREE[:9], FREE[9:18]]
    candidates.record_txn(chains, set(FREE[9:18]), 3)
    assert candidates.suffice(9)
    assert candidates.free == FREE[18:]
    monkeypatch.setattr(module, "now", lambda: module.SCAN_TTL_SECONDS)
    assert candidates.chains(9) == [[place] for place in FREE[18:27]]


def test_fallback_batch_does_not_overtake_a_more_urgent_item(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "now", lambda: 0.0)
    candidates = contended(prefetch=JOBS_MAX)
    candidates.free[:2] = [place._replace(priority=1) for place in FREE[:2]]
    assert candidates.chains(9) == [[place] for place in candidates.free[:9]]


def test_items_of_a_skipped_batch_are_not_overtaken_by_the_next_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "now", lambda: 0.0)
    candidates = contended(prefetch=JOBS_MAX)
    candidates.free[:18] = urgent = [place._replace(priority=1) for place in FREE[:18]]
    candidates.record_txn(candidates.chains(9), set(urgent[9:]), 3)
    assert not candidates.suffice(1)


@pytest.mark.parametrize("prefetch", [JOBS_MAX - 1, JOBS_MAX])
def test_queue_consumer_backs_off_after_two_claims_that_won_nothing(prefetch: int) -> None:
    candidates = contended(prefetch=prefetch)
    candidates.record_txn(candidates.chains(9), set(), 3)
    assert not candidates.crowded
    candidates.record_txn(candidates.chains(9), set(), 4)
    assert candidates.crowded


def test_consumer_without_a_buffer_reads_the_smaller_number_of_choices() -> None:
    candidates = Candidates()
    candidates.learn(QueueScan(FREE, True, None, revision=2, at=0.0, unlisted=1000, claimed_at=2))
    assert candidates.to_read(1) == CHOICES


def test_less_urgent_candidates_are_dropped_after_a_claim_with_fallbacks() -> None:
    candidates = contended()
    candidates.free[0] = candidates.free[0]._replace(priority=0)
    [chain] = chains = candidates.chains(1)
    candidates.record_txn(chains, {chain[1]}, 3)
    assert candidates.free == []
