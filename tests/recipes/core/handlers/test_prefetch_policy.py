"""The size of a worker's prefetch buffer."""

from __future__ import annotations

import pytest

from recipes._core.handlers.prefetch_policy import ADAPTIVE_ITEMS_MAX, GROWTH, JOBS_MAX, SHORT_BACKLOG, PrefetchPolicy

BACKLOG = 10_000


def after(seconds: float, jobs: int = 100, *, concurrency: int = 1, max_tries: int = 5) -> PrefetchPolicy:
    policy = PrefetchPolicy(None, concurrency, max_tries)
    for _ in range(jobs):
        policy.record(seconds)
    return policy


@pytest.mark.parametrize(
    ("seconds", "concurrency", "size"),
    [(0.0, 1, ADAPTIVE_ITEMS_MAX), (0.006, 1, 33), (0.014, 3, 42), (0.11, 1, 1), (0.11, 10, 18), (0.2, 100, 0)],
)
def test_prefetch_buffer_holds_200_ms_of_work_unless_handlers_are_slow(
    seconds: float, concurrency: int, size: int
) -> None:
    assert after(seconds, concurrency=concurrency).size(BACKLOG) == size


@pytest.mark.parametrize("jobs", [0, 1, 7])
def test_prefetch_buffer_grows_with_each_quick_job(jobs: int) -> None:
    assert after(0.0001, jobs).size(BACKLOG) == GROWTH * jobs


def test_prefetch_target_reaches_its_maximum_after_one_quick_job() -> None:
    assert [after(0.0001, jobs).target(BACKLOG) for jobs in (0, 1)] == [0, ADAPTIVE_ITEMS_MAX]


def test_prefetch_size_drops_to_zero_after_one_slow_job_and_regrows_after_a_quick_one() -> None:
    policy = after(0.0001)
    policy.record(10)
    assert policy.size(BACKLOG) == 0
    policy.record(0.0001)
    assert policy.size(BACKLOG) == GROWTH


def test_prefetch_buffer_shrinks_when_handlers_slow_down() -> None:
    policy = after(0.0001)
    for _ in range(4):
        policy.record(0.1)
    assert policy.size(BACKLOG) <= 8


def test_prefetch_buffer_shrinks_immediately_for_large_items_and_regrows_gradually() -> None:
    policy = after(0.0001)
    sizes = []
    for claim in ([1_000_000] * 3, [], [0], [0], [0], [0]):
        policy.record_claim(claim)
        sizes.append(policy.size(BACKLOG))
    assert sizes == [4, 4, 8, 16, 33, ADAPTIVE_ITEMS_MAX]


@pytest.mark.parametrize(("backlog", "size"), [(0, 0), (SHORT_BACKLOG, 0), (SHORT_BACKLOG + 3, 3)])
def test_prefetch_size_is_reduced_when_the_queue_backlog_is_short(backlog: int, size: int) -> None:
    assert after(0.0001).size(backlog) == size


def test_prefetch_buffer_is_refilled_when_a_quarter_is_left_or_a_full_claim_fits() -> None:
    assert [after(0.001).batch(size) for size in (1, 8, 60)] == [1, 6, JOBS_MAX]


def test_nothing_is_prefetched_when_max_tries_is_one() -> None:
    assert after(0.0001, max_tries=1).size(BACKLOG) == 0


@pytest.mark.parametrize("prefetch", [0, 8])
def test_explicit_prefetch_size_stays_fixed_and_its_buffered_items_never_time_out(prefetch: int) -> None:
    policy = PrefetchPolicy(prefetch, 1, 1)
    policy.record(10)
    assert (policy.size(0), policy.hold_seconds) == (prefetch, None)
