"""The backoff and the size of a member's batches."""

import pytest

from recipes.pubsub.consumer_group._batch_pacing import BatchPacing


def backoffs(pacing, failures, retry_delay=1):
    found = []
    for _ in range(failures):
        pacing.failed(0, retry_delay)
        found.append(max(0, pacing.resume_at))
    return found


def test_backoff_begins_only_after_a_bad_message_would_have_been_found_and_ends_at_a_success():
    pacing = BatchPacing(500)
    for _ in range(2):
        assert backoffs(pacing, 20) == [0] * 13 + [0.125, 0.25, 0.5, 1, 2, 4, 4]
        pacing.succeeded(1, 0)
    assert pacing.size == 500


@pytest.mark.parametrize(("retry_delay", "longest"), [(0, 0), (0.5, 2), (600, 4)])
def test_backoff_follows_a_short_retry_delay(retry_delay, longest):
    assert backoffs(BatchPacing(500), 30, retry_delay)[-1] == longest


def test_size_settles_below_what_fits_into_the_timeout():
    pacing = BatchPacing(500)
    sizes = []
    for _ in range(200):
        sizes.append(size := pacing.size)
        if size > 100:
            pacing.timed_out(size)
        else:
            pacing.succeeded(size, size / 100)
    assert sum(size > 100 for size in sizes) < 8
    assert min(sizes) >= 50


@pytest.mark.parametrize(("timeout_share", "calls"), [(0.1, 9), (0.7, 500)])
def test_size_recovers_with_full_batches_even_if_each_call_has_a_high_fixed_cost(timeout_share, calls):
    pacing = BatchPacing(500)
    pacing.timed_out(4)
    pacing.succeeded(1, timeout_share)
    assert pacing.size == 2
    for _ in range(calls):
        pacing.succeeded(pacing.size, timeout_share)
    assert pacing.size == 500
