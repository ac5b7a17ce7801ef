"""Which items competing consumers try to claim."""

from __future__ import annotations

import pytest

from recipes.jobs.queue import candidates as module
from recipes.jobs.queue.candidates import CHOICES, FRESH_SECONDS, PREFETCH_CHOICES, Candidates
from recipes.jobs.queue.scan import QueueScan
from recipes.jobs.queue.store import ItemPosition

FREE = [ItemPosition(100, True, number, str(number), f"ready/{number}", 1) for number in range(2 * PREFETCH_CHOICES)]


def contended(*, prefetches: bool = False) -> Candidates:
    candidates = Candidates()
    candidates.prefetches = prefetches
    candidates.learn(QueueScan(FREE, True, None, revision=2, at=0.0, unlisted=1000, claimed_at=2))
    return candidates


@pytest.mark.parametrize(("prefetches", "choices"), [(False, CHOICES), (True, PREFETCH_CHOICES)])
def test_a_batch_starts_at_the_head_and_spreads_its_spares_over_the_choices(prefetches: bool, choices: int) -> None:
    candidates = contended(prefetches=prefetches)
    batches = [candidates.chains(19) for _ in range(500)]
    assert all([chain[0] for chain in chains] == FREE[:19] for chains in batches)
    assert {place for chains in batches for chain in chains for place in chain} == set(FREE[:choices])
    assert candidates.to_read(19) == choices


def test_a_contended_scan_is_reused_after_a_win_while_it_is_fresh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "now", lambda: 0.0)
    candidates = contended()
    chains = candidates.chains(1)
    candidates.record_txn(chains, {chains[0][-1]}, 3)
    assert candidates.suffice(1)
    assert set(FREE) - set(candidates.free) == {chains[0][0], chains[0][-1]}
    monkeypatch.setattr(module, "now", lambda: FRESH_SECONDS)
    assert not candidates.suffice(1)
