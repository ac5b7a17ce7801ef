"""Makes the exit wait briefly for the validators and listeners that are running on daemon threads.

While it finalizes, the interpreter kills any daemon thread that wakes up. If that thread is inside an extension, as a
pydantic validator is, the process ends with SIGABRT or SIGSEGV.

The wait follows all ``atexit`` hooks, because a hook of the application may still need a validator, or wait for the
queued calls of a listener. No call starts once the wait has begun. A child process that leaves through ``os._exit`` is
not finalized, and needs no wait. A Ctrl-C while the interpreter joins the program's thread pools skips the wait.

The wait keeps every daemon thread running, although the exit has stopped renewing leases. If a thread still works
under a lease, the wait therefore ends before that lease can expire. Mutual exclusion matters more than a clean exit
status.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from kvserver.system.clock import continuous_time as now
from recipes._runtime.event_loops.forking import after_fork_in_child, is_fork_unnoticed
from recipes._runtime.event_loops.rights import earliest_expiry

WAIT_SECONDS_MAX = 2.0
"""How long the exit waits for running calls."""

EXPIRY_MARGIN_SECONDS = 0.25
"""How long before a lease's expiry the wait ends, so that a busy machine also stops the threads in time."""

POLL_SECONDS = 0.005

_running: set[object] = set()
"""Holds one placeholder object for each call that is running."""

_is_waiting = False


def call_unless_exiting(function: Callable[[], object]) -> bool:
    """Call a function that the exit will wait for. Return False, without calling it, if that wait has begun."""
    call = object()
    try:
        # The call is recorded before the check, because the wait may begin concurrently.
        _running.add(call)
        if _is_waiting:
            return False
        function()
        return True
    finally:
        _running.discard(call)


def _wait_for_calls() -> None:
    global _is_waiting
    _is_waiting = True
    # Unlike `time.monotonic`, `now` keeps running if a test has frozen the time.
    deadline = now() + WAIT_SECONDS_MAX
    # Ctrl-C ends the wait. The program has already ended, so there is no caller to raise it in.
    with suppress(KeyboardInterrupt):
        # On Python 3.13, an interrupt at the end of a loop with a condition would bypass the `with` block.
        while True:
            if not _running or now() >= min(deadline, earliest_expiry() - EXPIRY_MARGIN_SECONDS):
                break
            time.sleep(POLL_SECONDS)


class _AfterExitHooks:
    """Waits for the running calls when ``atexit`` drops this object.

    Hooks run in reverse order of registration, so a hook cannot follow those that were registered before this module
    was imported. But ``atexit`` drops its hooks after all of them have run, and before the finalization begins.
    """

    def __call__(self) -> None:
        """Do nothing, because other hooks may follow."""

    def __del__(self) -> None:
        # Wait only if the interpreter is finalizing, which happens after the main thread has ended. Python code can
        # also run or drop the atexit hooks, as a child of multiprocessing does, but no finalization follows then.
        if not threading.main_thread().is_alive() and not is_fork_unnoticed():
            _wait_for_calls()


def _after_fork() -> None:
    global _is_waiting
    _is_waiting = False
    _running.clear()


atexit.register(_AfterExitHooks())
after_fork_in_child(_after_fork)
