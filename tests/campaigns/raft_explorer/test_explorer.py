"""A short form of the explorer, and evidence that it finds planted bugs."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.campaigns.raft_explorer.counterexample import replay
from tests.campaigns.raft_explorer.exhaustive import ExhaustiveSearch
from tests.campaigns.raft_explorer.invariants import Invariant
from tests.campaigns.raft_explorer.random_search import RandomRun
from tests.campaigns.raft_explorer.scenarios import SCENARIOS
from tests.kvserver.raft.mutants import MUTANTS

RANDOM_FINDINGS = [
    ("restarts with only its stored commit index", 371, Invariant.COMMITTED_CHANGES),
    ("campaigns before it has applied its membership changes", 3, Invariant.RECENT_CONFIGURATION),
    ("keeps unsent acknowledgements in a new term", 453, Invariant.DURABLE_ACKNOWLEDGEMENTS),
    ("commits entries of earlier terms by counting", 130, Invariant.COMPLETE_CANDIDATES),
    ("answers reads without confirming its leadership", 2, Invariant.FRESH_READS),
    ("counts itself before its entries are durable", 2, Invariant.DURABLE_COMMITS),
]
"""Planted bugs, each with a seed that exposes it. A change to the core or to the search can move these seeds."""


@pytest.mark.guarantee
def test_random_runs_keep_the_invariants() -> None:
    counts: Counter[str] = Counter()
    for seed in sorted({*range(25), *(seed for _, seed, _ in RANDOM_FINDINGS)}):
        run = RandomRun(seed)
        if counterexample := run.run():
            pytest.fail(f"seed {seed}: {counterexample.shrink()}")
        counts.update(run.counts())
    assert all(counts.values()), f"some kind of event never happened: {counts}"


@pytest.mark.slow
@pytest.mark.guarantee
def test_every_order_of_events_after_a_leader_lost_an_entry_keeps_the_invariants() -> None:
    search = ExhaustiveSearch(SCENARIOS["lost-entry"])
    if counterexample := search.run():
        pytest.fail(str(counterexample.shrink()))
    assert search.state_count > 1000


@pytest.mark.release
@pytest.mark.parametrize(("bug", "recorded_seed", "invariant"), RANDOM_FINDINGS)
def test_random_search_finds_a_planted_bug(bug: str, recorded_seed: int, invariant: Invariant) -> None:
    for seed in range(recorded_seed, recorded_seed + 2000):
        counterexample = RandomRun(seed, MUTANTS[bug]).run()
        if counterexample and counterexample.violation.invariant is invariant:
            assert seed == recorded_seed, f"record seed {seed}, so that the short form still covers this bug"
            return
    pytest.fail("no seed exposes the bug")


@pytest.mark.release
@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        ("commits entries that an append has not verified", Invariant.SAME_COMMITS),
        ("keeps unsent acknowledgements in a new term", Invariant.DURABLE_ACKNOWLEDGEMENTS),
    ],
)
def test_exhaustive_search_finds_a_planted_bug_and_its_shortened_steps_replay(bug: str, invariant: Invariant) -> None:
    found = ExhaustiveSearch(SCENARIOS["lost-entry"], MUTANTS[bug]).run()
    assert found is not None
    shortened = found.shrink()
    assert len(shortened.steps) < len(found.steps)
    replayed = replay(shortened.settings, shortened.steps)
    assert replayed is not None
    assert replayed.violation.invariant is invariant
