"""A member as its leader sees it: probe, replicate, snapshot, and the window."""

from __future__ import annotations

from kvserver.raft import ProgressState
from kvserver.raft.tracker import FollowerProgress


def progress(match: int, next: int) -> FollowerProgress:
    return FollowerProgress(match, next, is_learner=False)


def test_raft_leader_pauses_appends_to_a_probed_follower_until_it_responds() -> None:
    one = progress(0, 5)
    assert not one.is_paused(10, 1000)
    one.sent(6, 2, 10)
    assert one.is_paused(10, 1000)
    # While probing, the leader does not know where the logs match, so sending entries does not advance `next`.
    assert one.next == 5
    assert one.maybe_update(6)
    assert (one.match, one.next) == (6, 7)
    assert not one.is_paused(10, 1000)


def test_progress_inflight_window_is_bounded_by_messages_and_bytes() -> None:
    one = progress(4, 5)
    one.become_replicate()
    one.sent(5, 1, 600)
    assert not one.is_paused(2, 1000)
    one.sent(6, 1, 600)
    assert one.is_paused(9, 1000)
    assert one.is_paused(2, 10_000)
    one.free_to(5)
    assert not one.is_paused(2, 1000)
    assert one.next == 7
    one.free_first()
    assert one.inflight_count == 0


def test_followers_match_index_never_decreases_and_stays_below_its_next_index() -> None:
    one = progress(0, 1)
    assert one.maybe_update(3)
    assert not one.maybe_update(2)
    assert (one.match, one.next) == (3, 4)
    # A rejection is ignored unless it responds to the probe that is in flight.
    assert not one.maybe_decrease(9, 0)
    assert one.maybe_decrease(3, 0)
    # `next` stays above `match`, even if the rejection's hint is lower.
    assert (one.match, one.next) == (3, 4)


def test_progress_ignores_a_stale_append_rejection_while_replicating() -> None:
    one = progress(5, 6)
    one.become_replicate()
    one.sent(9, 4, 10)
    assert not one.maybe_decrease(5, 2)
    assert one.next == 10
    assert one.maybe_decrease(7, 6)
    assert one.next == 6


def test_raft_leader_probes_a_follower_from_the_snapshot_index_only_if_the_snapshot_succeeded() -> None:
    one = progress(2, 3)
    one.become_snapshot(9)
    assert one.is_paused(10, 1000)
    assert not one.maybe_decrease(2, 0)
    one.become_probe()
    assert (one.state, one.next) == (ProgressState.PROBE, 10)
    one.become_snapshot(20)
    # Simulate a failed snapshot transfer.
    one.pending_snapshot = 0
    one.become_probe()
    assert one.next == 3


def test_progress_forgets_its_snapshot_and_inflight_appends_in_a_new_state() -> None:
    progress = FollowerProgress(0, 1, is_learner=False)
    progress.become_snapshot(7)
    progress.become_replicate()
    assert progress.pending_snapshot == 0
    progress.sent(1, 1, 9)
    progress.maybe_lost = True
    progress.become_replicate()
    assert (progress.inflight_count, progress.maybe_lost, progress.is_paused(1, 1)) == (0, False, False)
    progress.sent(1, 1, 1)
    assert progress.is_paused(2, 1)
