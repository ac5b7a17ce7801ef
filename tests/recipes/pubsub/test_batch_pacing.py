"""The backoff and the size of a member's batches."""

import pytest

from recipes.pubsub.consumer_group.delivery.batch_pacing import BatchPacing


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


@pytest.mark.parametrize(("timeout_share", "calls"), [(0.1, 8), (0.42, 9), (0.9, 9)])
def test_size_recovers_with_full_batches_even_if_each_call_has_a_high_fixed_cost(timeout_share, calls):
    pacing = BatchPacing(500)
    pacing.timed_out(4)
    pacing.succeeded(1, timeout_share)
    assert pacing.size == 2
    for _ in range(calls):
        pacing.succeeded(pacing.size, timeout_share)
    assert pacing.size == 500


def test_size_recovers_after_the_handler_was_slow_for_a_while():
    pacing = BatchPacing(500)
    for seconds_per_message, calls in ((0.05, 60), (0.0001, 20)):
        for _ in range(calls):
            if (share := 0.45 + seconds_per_message * pacing.size) > 1:
                pacing.timed_out(pacing.size)
            else:
                pacing.succeeded(pacing.size, share)
    assert pacing.size == 500


def test_probes_are_fewer_than_the_failures_since_the_last_success():
    pacing = BatchPacing(500)
    for _ in range(2):
        probes = 0
        for _ in range(40):
            pacing.failed(0, 1)
            while pacing.resume_at > 0 and pacing.may_probe:
                pacing.probed(1)
                probes += 1
        assert probes == 36
        pacing.succeeded(2, 0)


def test_probe_has_the_newest_messages_and_then_random_ones():
    pacing = BatchPacing(500)
    offsets = [5, 9, 1, 7]
    assert pacing.choose_probe(offsets) == [1, 3]
    pacing.probed(9)
    assert {place for _ in range(100) for place in pacing.choose_probe(offsets)} == {0, 1, 2, 3}
    assert pacing.choose_probe([*offsets, 10]) == [4, 1]
