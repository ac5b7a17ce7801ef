"""The response budget alone, with a manual timer."""

from __future__ import annotations

from collections.abc import Callable

from kvserver import limits
from kvserver.errors import KvError, TooManyRequestsError
from kvserver.response_budget import Charge, ResponseBudget
from tests.support.clock import Clock

MIB = 1 << 20


class Scene:
    """A budget of 100 MiB that records admissions, rejections and evictions."""

    def __init__(self) -> None:
        self.timer = Clock()
        self.budget = ResponseBudget(100 * MIB, self.timer.call_later)
        self.events: list[str] = []

    def hold(self, mebibytes: int, name: str | None = None) -> Charge:
        """Add a holder; only one with a name is evictable."""
        evict: Callable[[], None] | None = None if name is None else lambda: self.events.append(f"{name} evicted")
        charge = Charge(self.budget, evict)
        charge.resize(mebibytes * MIB)
        return charge

    def wait(self, mebibytes: int, name: str) -> Charge:
        def admitted(error: KvError | None) -> None:
            assert error is None or isinstance(error, TooManyRequestsError)
            self.events.append(f"{name} {'admitted' if error is None else 'rejected'}")

        charge = Charge(self.budget)
        charge.wait(mebibytes * MIB, admitted)
        return charge


def test_response_memory_limiter_admits_small_responses_even_when_full() -> None:
    scene = Scene()
    scene.hold(100)
    charge = Charge(scene.budget)
    assert charge.try_grow(limits.RESPONSE_SMALL_BYTES)
    assert not charge.try_grow(1)


def test_response_memory_limiter_admits_waiting_responses_in_fifo_order() -> None:
    scene = Scene()
    holder = scene.hold(60)
    first = scene.wait(70, "first")
    scene.wait(35, "second")
    scene.timer.advance(1)
    assert not Charge(scene.budget).try_grow(MIB)
    holder.release()
    # The waiter is admitted later by the timer, and not synchronously inside `release`.
    assert scene.events == []
    scene.timer.advance(0)
    assert scene.events == ["first admitted"]
    first.release()
    scene.timer.advance(0)
    assert scene.events == ["first admitted", "second admitted"]
    assert scene.budget.used_bytes == 35 * MIB


def test_response_memory_limiter_admits_an_oversized_response_once_nearly_all_memory_is_free() -> None:
    scene = Scene()
    holder = scene.hold(30)
    scene.wait(300, "huge")
    scene.timer.advance(1)
    assert scene.events == []
    holder.resize(MIB)
    scene.timer.advance(0)
    assert scene.events == ["huge admitted"]


def test_response_memory_limiter_rejects_a_waiting_response_after_the_timeout() -> None:
    scene = Scene()
    scene.hold(100)
    scene.wait(1, "reader")
    scene.timer.advance(limits.RESPONSE_WAIT_SECONDS)
    assert scene.events == ["reader rejected"]
    assert (scene.budget.waiting, scene.budget.rejections) == (0, 1)


def test_response_memory_limiter_rejects_a_response_when_its_wait_queue_is_full() -> None:
    scene = Scene()
    scene.hold(100)
    for number in range(limits.RESPONSES_WAITING_MAX + 1):
        scene.wait(1, str(number))
    scene.timer.advance(0)
    assert scene.events == [f"{limits.RESPONSES_WAITING_MAX} rejected"]


def test_response_memory_limiter_admits_the_next_waiting_response_when_one_is_cancelled() -> None:
    scene = Scene()
    scene.hold(50)
    cancelled = scene.wait(70, "cancelled")
    scene.wait(10, "next")
    scene.timer.advance(0)
    cancelled.release()
    scene.timer.advance(0)
    assert scene.events == ["next admitted"]


def test_response_memory_limiter_evicts_only_as_many_stalled_clients_as_a_new_response_needs() -> None:
    scene = Scene()
    scene.hold(40, "smaller")
    scene.hold(60, "larger")
    scene.timer.advance(60)
    assert scene.events == []
    scene.wait(50, "reader")
    scene.timer.advance(limits.RESPONSE_TICK_SECONDS)
    assert scene.events == ["larger evicted", "reader admitted"]


def test_response_memory_limiter_evicts_a_very_slow_reader_but_not_a_steady_one() -> None:
    scene = Scene()
    reading = scene.hold(60, "reading")
    trickling = scene.hold(40, "trickling")
    scene.wait(70, "reader")
    for _ in range(5):
        scene.timer.advance(1)
        reading.resize(reading.size - limits.RESPONSE_PROGRESS_BYTES)
        trickling.resize(max(0, trickling.size - 100))
    assert scene.events == ["trickling evicted"]


def test_response_memory_limiter_polls_the_size_of_a_growing_reservation_until_it_is_released() -> None:
    scene = Scene()
    charge = scene.hold(1)
    charge.follow(lambda: 7 * MIB)
    scene.timer.advance(1)
    assert scene.budget.used_bytes == 7 * MIB
    charge.release()
    scene.timer.advance(1)
    assert scene.budget.used_bytes == 0
    assert not scene.timer.pending
