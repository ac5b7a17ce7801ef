"""A worker of the chaos campaign whose blocking calls are interrupted at random instants.

Its threads, or greenlets, take one semaphore through a shared object and through their own, and other locks with
``acquire()``. The worker checks exclusion and the order of its writes itself. A leak shows as a lease that is still
renewed at the end of the campaign, or as an error when the thread acquires again.

It uses only what release 0.4.0 has, and reacts to signals like :mod:`tests.campaigns.chaos.worker`.
"""

from __future__ import annotations

import faulthandler
import itertools
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from recipes import CompactedError, Put, sync
from tests.campaigns.chaos.names import GEVENT, INTERRUPTED, OVERFILLED
from tests.campaigns.chaos.proxy import SLOW, SLOW_SECONDS
from tests.campaigns.chaos.time_limits import Alarm, AsyncException, GeventTimeout, Interrupt, TimeLimit
from tests.campaigns.chaos.worker import ACQUIRE_SECONDS, TTL, Worker

SENDING = "send"
"""The activity of a write that is interrupted at the end of the system call that sends it."""

PERMITS = 3
CONTENDERS = 6

BEAT_SECONDS = 0.4
"""Holders leave on the same beat, so that several permits are granted at once."""

BUSY_READS = 25
"""Enough for a client to open its second connection."""

POLL_SECONDS = 0.2
WRITE_TIMEOUT_SECONDS = 5.0


class InterruptedWorker(Worker):
    """The loops, as threads or greenlets."""

    def __init__(self, endpoints: str, events: str, slow_endpoints: str, style: str, seed: str) -> None:
        super().__init__(endpoints, events, INTERRUPTED, style, seed)
        self._kv = sync.Client(endpoints)
        self._slow_kv = sync.Client(slow_endpoints, timeout=WRITE_TIMEOUT_SECONDS)
        self._name = f"interrupted/{seed}"
        self._shared = self._semaphore()
        self._inside: set[Any] = set()
        self._values = map(str, itertools.count())
        self._timed_out_writes = 0
        self._is_idle = False

    def run(self) -> None:
        logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s", level=logging.INFO)
        faulthandler.register(signal.SIGUSR2, all_threads=True)
        signal.signal(signal.SIGUSR1, lambda *_: setattr(self, "stopping", True))
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_is_idle", True))
        # Start the library's threads first. Python 3.11 may deliver an asynchronous exception to a thread that its
        # target is just starting, and Thread.start() then never returns.
        sync.Session(self._kv)
        on_thread = GeventTimeout if self.style == GEVENT else AsyncException
        on_main = GeventTimeout if self.style == GEVENT else Alarm
        threads = [
            threading.Thread(target=self._loop, args=(on_thread, [self._enter] * 4 + [self._exit, self._acquire]))
            for _ in range(CONTENDERS)
        ]
        for thread in threads:
            thread.start()
        self.note("ready", os.getpid())
        self._loop(on_main, [self._write, self._write, self._enter, self._exit, self._acquire])
        for thread in threads:
            thread.join()
        self.note("consuming", os.getpid())
        while not self._is_idle:
            time.sleep(POLL_SECONDS)
        self.note("idle", os.getpid())
        while True:
            time.sleep(POLL_SECONDS)

    def _loop(self, new_limit: Callable[[], TimeLimit], activities: list[Callable[[TimeLimit], None]]) -> None:
        limit = new_limit()
        while not self.stopping:
            # `reporting` records an unexpected error as a violation. The loop continues, to reveal the error's
            # consequences.
            with suppress(Exception), self.reporting(tolerate=True):
                self.rng.choice(activities)(limit)

    def _interruptible(self, activity: str, limit: TimeLimit, action: Callable[[], object]) -> bool:
        """Run an action that arms the limit, and return whether it was interrupted."""
        try:
            try:
                action()
            finally:
                limit.disarm()
        except Interrupt:
            limit.disarm()
            self.note("interrupts", f"{self.style}/{activity}")
            return True
        return False

    def _instant(self, longest: float) -> float:
        """Return a delay. Every order of magnitude is equally likely, from the first instructions of a call on."""
        return longest * 10 ** self.rng.uniform(-3, 0)

    # checks of mutual exclusion and leaks

    def _semaphore(self) -> sync.Semaphore:
        return sync.Semaphore(self._kv, f"{self._name}/semaphore", PERMITS, ttl=TTL, timeout=ACQUIRE_SECONDS)

    def _some_semaphore(self) -> sync.Semaphore:
        return self._shared if self.rng.random() < 0.8 else self._semaphore()

    def _enter(self, limit: TimeLimit) -> None:
        """Interrupt the start of a block: early, or around the beat on which permits are granted."""
        semaphore = self._some_semaphore()
        seconds = self._instant(0.1) + (_until_beat() if self.rng.random() < 0.7 else 0)

        def enter() -> None:
            limit.arm(seconds)
            with semaphore as held:
                limit.disarm()
                self._stay(held)

        self._interruptible("enter", limit, enter)

    def _exit(self, limit: TimeLimit) -> None:
        """Interrupt the end of a block."""

        def leave() -> None:
            with self._some_semaphore() as held:
                self._stay(held)
                limit.arm(self._instant(0.01))

        self._interruptible("exit", limit, leave)

    def _stay(self, held: Any) -> None:
        self._inside.add(held)
        try:
            inside = [other for other in self._inside.copy() if not _was_taken_away(other)]
            if len(inside) > PERMITS:
                self.note("findings", f"{OVERFILLED}: {len(inside)} callers inside {PERMITS} permits ({self.style})")
            time.sleep(_until_beat())
            if held.lost.is_set() and not _was_taken_away(held):
                self.note("findings", f"stolen permit: another caller released {held!r} ({self.style})")
        finally:
            self._inside.discard(held)

    def _acquire(self, limit: TimeLimit) -> None:
        """Interrupt a call that returns something held, and drop its object."""
        name = f"{self._name}/{threading.get_ident()}"
        lock = self.rng.choice(
            [
                sync.Lock(self._kv, f"{name}/lock", ttl=TTL),
                sync.RWLock(self._kv, f"{name}/table", ttl=TTL).write_lock(),
                sync.MultiLock(self._kv, [f"{name}/a", f"{name}/b"], ttl=TTL),
            ]
        )
        election = sync.Election(self._kv, f"{name}/election", ttl=TTL)
        session = sync.Session(self._kv, ttl=TTL)
        # Use lambdas instead of `functools.partial`. Python checks for signals after a call to C code, so an interrupt
        # could discard the result before this code stores it.
        call, give_back = self.rng.choice(
            [
                (lambda: lock.acquire(timeout=ACQUIRE_SECONDS), lambda _: lock.release()),
                (lock.try_acquire, lambda _: lock.release()),
                (lambda: election.campaign(timeout=ACQUIRE_SECONDS), lambda leadership: leadership.resign()),
                (session.open, lambda _: session.close()),
            ]
        )
        held = None

        def acquire() -> None:
            nonlocal held
            limit.arm(self._instant(0.05))
            held = call()

        self._interruptible("acquire", limit, acquire)
        if held is not None:
            give_back(held)
        time.sleep(_until_beat())

    # checks of the order of writes

    def _write(self, limit: TimeLimit) -> None:
        """Interrupt a write that the network delays, write again, and see which of the two stays."""
        kv = self._slow_kv
        key = f"{self._name}/{SLOW}/{self._timed_out_writes}"
        for _ in range(BUSY_READS):
            kv.get(self._name, serializable=True)
        earlier = self.rng.choice(
            [partial(kv.put, key, "earlier"), partial(kv.delete, key), partial(kv.txn, then=[Put(key, "earlier")])]
        )

        def write() -> None:
            limit.arm(self._instant(SLOW_SECONDS))
            earlier()

        def write_until_sent() -> None:
            # Python removes the profile function as soon as that function raises its exception.
            sys.setprofile(_interrupt_after_send)
            try:
                earlier()
            finally:
                sys.setprofile(None)

        # An interrupt at a random time rarely hits the `send` system call, so sometimes aim at it. That is not possible
        # with gevent, whose greenlets do not make the call themselves.
        is_aimed = self.style != GEVENT and self.rng.random() < 0.3
        activity, action = (SENDING, write_until_sent) if is_aimed else ("write", write)
        began = time.monotonic()
        try:
            if not self._interruptible(activity, limit, action):
                return
            # The later write is to another key, so that it is not delayed as well. Revisions show the order.
            later = kv.put(f"{self._name}/later", next(self._values)).revision
        finally:
            # A write that timed out has no ordering guarantee. A frozen member may apply it at any time, so its key is
            # not reused.
            has_timed_out = time.monotonic() - began >= WRITE_TIMEOUT_SECONDS
            self._timed_out_writes += has_timed_out
        if has_timed_out:
            return
        time.sleep(3 * SLOW_SECONDS)
        try:
            then = kv.range(key, revision=later)
        except CompactedError:
            # The campaign has just compacted that revision, so the order cannot be checked.
            return
        present = kv.range(key)
        if [item.mod_revision for item in then] != [item.mod_revision for item in present]:
            self.note("findings", f"order: {earlier.func.__name__} was applied after revision {later} ({self.style})")


def _interrupt_after_send(frame: object, event: str, function: Any) -> None:
    """A profile function that acts like a signal that arrives while a request is being sent."""
    if event == "c_return" and function.__qualname__ == "socket.send" and function.__self__.family == socket.AF_INET:
        raise Interrupt


def _until_beat() -> float:
    return BEAT_SECONDS - time.monotonic() % BEAT_SECONDS


def _was_taken_away(held: Any) -> bool:
    """Return whether a fault has ended a permit, as opposed to a release in this process."""
    return bool(held.lost.is_set()) and "it was released" not in str(held.lost_error())
