"""Which items competing consumers try to claim."""

from __future__ import annotations

import pytest

from recipes.jobs.queue import candidates as module
from recipes.jobs.queue.candidates import CHOICES, FRESH_SECONDS, JOBS_MAX, PREFETCH_CHOICES, Candidates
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


def test_queue_consumer_with_maximum_prefetch_claims_consecutive_items_despite_contention() -> None:
    assert contended(prefetch=JOBS_MAX).chains(9) == [[place] for place in FREE[:9]]


@pytest.mark.parametrize(("prefetch", "is_crowded"), [(JOBS_MAX - 1, False), (JOBS_MAX, True)])
def test_queue_consumer_backs_off_after_two_lost_claim_races_only_at_maximum_prefetch(
    prefetch: int, is_crowded: bool
) -> None:
    candidates = contended()
    chains = candidates.chains(1)
    candidates.record_txn(chains, {chains[0][-1]}, 3)
    candidates.prefetch = prefetch
    assert not candidates.crowded
    candidates.record_txn(candidates.chains(9), set(), 4)
    assert candidates.crowded is is_crowded
