"""Admission of whole requests: order, fairness, stalls and the last-resort rejections."""

from __future__ import annotations

from kvserver import limits
from kvserver.request_budget import RequestBudget, RequestShares, Reservation
from tests.support.clock import Clock

MB = 1_000_000


class Requests:
    """A budget for four requests of 1 MB. The first letter of a request's name is its sender."""

    def __init__(self) -> None:
        self.timer = Clock()
        self.backlog = 0
        self.budget = RequestBudget(RequestShares(4 * MB, 3 * MB), self.timer.call_later, lambda: self.backlog)
        self.admitted: list[str] = []
        self.rejected: list[str] = []

    def begin(self, name: str, size: int = MB, held_bytes: int = 100) -> Reservation:
        reservation = Reservation(name[0], lambda: self.admitted.append(name), lambda: self.rejected.append(name))
        self.budget.update(reservation, size, held_bytes)
        return reservation

    def fill(self) -> Reservation:
        reservation = self.begin("larger than the budget", 5 * MB)
        assert not reservation.is_waiting
        self.budget.complete(reservation)
        return reservation


def test_senders_take_turns_and_small_requests_pass() -> None:
    requests = Requests()
    current = requests.fill()
    waiters = {name: requests.begin(name, 3 * MB) for name in ("a1", "a2", "a3", "b1", "b2")}
    assert not requests.begin("a4", limits.REQUEST_SMALL_BYTES).is_waiting
    for _ in waiters:
        requests.budget.release(current)
        requests.timer.advance(0)
        current = waiters[requests.admitted[-1]]
    assert requests.admitted == ["a1", "b1", "a2", "b2", "a3"]


def test_one_sender_cannot_reserve_the_whole_budget() -> None:
    requests = Requests()
    for name in ("a1", "a2", "a3", "a4", "a5", "b1"):
        requests.begin(name)
    requests.timer.advance(0)
    assert requests.admitted == ["b1"]


def test_stalled_sender_loses_its_share_but_may_finish() -> None:
    requests = Requests()
    slow = requests.begin("slow", 4 * MB)
    waiter = requests.begin("waiter")
    for step in range(1, 10):
        requests.budget.update(slow, 4 * MB, step * limits.REQUEST_PROGRESS_BYTES)
        requests.timer.advance(limits.REQUEST_STALL_SECONDS / 2)
    assert waiter.is_waiting
    requests.timer.advance(limits.REQUEST_STALL_SECONDS)
    assert (requests.admitted, requests.rejected) == (["waiter"], [])
    requests.budget.complete(slow)
    assert requests.budget.used_bytes == 5 * MB
    requests.timer.advance(1)
    assert not requests.timer.pending


def test_request_that_has_arrived_waits_only_for_those_being_handled() -> None:
    requests = Requests()
    requests.begin("frozen", 4 * MB)
    arrived = [requests.begin(name, 3 * MB, 200) for name in ("a", "b")]
    for reservation in arrived:
        requests.budget.submit(reservation)
    assert [reservation.is_waiting for reservation in arrived] == [False, True]
    requests.budget.release(arrived[0])
    requests.timer.advance(0)
    assert requests.admitted == ["b"]


def test_frozen_uploads_that_fill_the_buffer_give_it_up_together() -> None:
    requests = Requests()
    requests.fill()
    frozen = [requests.begin(name) for name in "abcdefghijk"]
    healthy = requests.begin("z")
    assert healthy.is_held_back
    requests.timer.advance(limits.REQUEST_STALL_SECONDS + limits.REQUEST_TICK_SECONDS)
    assert not healthy.is_held_back
    # A stalled upload has given up its buffer space, but may still finish.
    requests.budget.update(frozen[0], MB, MB)
    requests.budget.submit(frozen[0])
    assert not requests.rejected


def test_sender_that_a_held_back_request_may_block_is_not_held_back_any_longer() -> None:
    requests = Requests()
    requests.begin("a admitted")
    requests.begin("b admitted", 3 * MB)
    blocking = requests.begin("a blocking", 2 * MB, 3 * MB // 2)
    other = requests.begin("c other", 4 * MB)
    assert blocking.is_held_back
    assert other.is_held_back
    requests.timer.advance(limits.REQUEST_STALL_SECONDS)
    assert not blocking.is_waiting
    assert requests.admitted[0] == "a blocking"


def test_excess_unadmitted_bytes_reject_stalled_requests_before_new_ones() -> None:
    requests = Requests()
    requests.begin("stalled", 4 * MB, 2 * MB)
    requests.begin("admitted", 4 * MB)
    requests.timer.advance(limits.REQUEST_STALL_SECONDS)
    requests.begin("waiting", 3 * MB, 2 * MB)
    requests.begin("excess", 3 * MB, 2 * MB)
    assert requests.rejected == ["stalled", "excess"]


def test_waiters_are_rejected_when_nothing_moves() -> None:
    requests = Requests()
    requests.fill()
    requests.begin("waiter")
    requests.timer.advance(limits.REQUEST_STUCK_SECONDS - 1)
    assert not requests.rejected
    requests.timer.advance(1)
    assert requests.rejected == ["waiter"]


def test_backlog_without_reservations_delays_all_but_the_smallest_requests() -> None:
    requests = Requests()
    requests.backlog = 9 * MB
    assert requests.budget.note_read(limits.REQUEST_SAMPLE_BYTES)
    assert not requests.begin("renewal", 200).is_waiting
    requests.begin("put", 10_000)
    requests.timer.advance(1)
    assert not requests.admitted
    requests.backlog = 0
    requests.timer.advance(1)
    assert requests.admitted == ["put"]


def test_backlog_that_other_members_keep_large_admits_one_request_at_a_time() -> None:
    requests = Requests()
    requests.backlog = 20 * MB
    requests.budget.note_read(limits.REQUEST_SAMPLE_BYTES)
    requests.begin("first")
    requests.begin("second")
    for _ in range(3):
        requests.backlog -= MB
        requests.timer.advance(limits.REQUEST_SAMPLE_SECONDS)
    assert requests.admitted == ["first"]
