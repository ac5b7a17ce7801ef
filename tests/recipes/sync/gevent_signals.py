"""Checks the signals between threads and greenlets. It needs its own process, because it creates a gevent hub."""

from __future__ import annotations

import threading
from queue import Empty

import gevent

from recipes._runtime.event_loops import concurrency, gevent_loops

FOREVER = 1e6


def latch_wakes_its_waiter_immediately() -> None:
    latch = concurrency.new_latch()
    assert not latch.acquire(timeout=0)
    gevent.spawn(latch.release)
    assert latch.acquire(timeout=FOREVER)
    assert latch.acquire(timeout=FOREVER)


def each_wakeup_ends_one_wait_without_polling() -> None:
    gevent_loops.POLL_SECONDS = FOREVER
    wakeups = concurrency.new_wakeups()
    for timeout in (None, FOREVER):
        gevent.spawn(wakeups.put, None)
        wakeups.get(timeout=timeout)
    try:
        wakeups.get(timeout=0.001)
    except Empty:
        return
    raise AssertionError("a wakeup was delivered twice")


def wait_in_the_hub_reports_whether_the_signal_came() -> None:
    latch = concurrency.new_latch()
    gevent_loops.HUB_SECONDS_MAX = FOREVER
    outcomes = []

    def wait() -> None:
        outcomes.extend([concurrency.in_gevent_hub(), latch.acquire(timeout=0)])
        latch.release()
        outcomes.append(latch.acquire(timeout=0))

    gevent.get_hub().loop.run_callback(wait)
    gevent.sleep(0)
    assert outcomes == [True, False, True]
    assert not concurrency.in_gevent_hub()


def resumable_greenlet_runs_on_the_main_thread_and_restarts_after_an_interrupt() -> None:
    done = concurrency.new_latch()
    threads = []

    def target() -> None:
        threads.append((threading.get_ident(), threading.current_thread().name))
        if len(threads) == 1:
            raise KeyboardInterrupt
        done.release()

    gevent_loops.spawn_resumable(target, "worker")
    try:
        done.acquire(timeout=FOREVER)
    except KeyboardInterrupt:
        assert done.acquire(timeout=FOREVER)
    else:
        raise AssertionError("the interrupt did not reach the main greenlet")
    assert threads == [(threading.get_ident(), "worker")] * 2


def only_a_spawned_greenlet_is_told_from_its_thread() -> None:
    greenlet = gevent.spawn(concurrency.current_greenlet)
    assert (greenlet.get(), concurrency.current_greenlet()) == (greenlet, None)


if __name__ == "__main__":
    gevent.get_hub()
    latch_wakes_its_waiter_immediately()
    each_wakeup_ends_one_wait_without_polling()
    wait_in_the_hub_reports_whether_the_signal_came()
    resumable_greenlet_runs_on_the_main_thread_and_restarts_after_an_interrupt()
    only_a_spawned_greenlet_is_told_from_its_thread()
