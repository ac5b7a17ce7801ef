"""Runs the library's exit hooks in a child of ``multiprocessing``, once its non-daemon threads have ended.

Such a child may skip ``atexit``, so the hooks are finalizers of ``multiprocessing``. Before Python 3.13, a child whose
target has ended takes these steps:

1. It runs the finalizers.
2. It terminates its daemon processes, and waits for the other ones.
3. It prints the target's exception, if there is one.
4. It calls ``threading._shutdown``, which shuts the executors down and waits for the threads.

A finalizer that waited for the threads would hide that exception, and would hang if a thread is stopped by step 1 or 2.
So while threads are running, the hooks are postponed until after step 4.

Step 2 would then wait forever for a process that only an executor's shutdown or a hook ends. So if there are non-daemon
processes, step 4 begins during step 1.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from importlib import import_module

from recipes._runtime.event_loops.forking import after_fork_in_child

Hook = Callable[[], None]

THREAD_POOL_SECONDS_MAX = 2.0
"""How long the finalizers wait for the calls in thread pools. Such a call may itself be waiting for a finalizer."""

_CLOSING_FINALIZERS = ("Queue._finalize_close", "Pool._terminate_pool", "BaseManager._finalize_manager")

_postponed: list[Hook] = []
after_fork_in_child(_postponed.clear)


def add_finalizer(hook: Hook, *, priority: int, if_postponed: Hook = lambda: None) -> None:
    """Call ``hook`` when the process ends, before the hooks of lower priority.

    Args:
        if_postponed: Called in the hook's place if that has to wait for threads.
    """
    import_module("multiprocessing.util").Finalize(None, _finalize, (hook, if_postponed), exitpriority=priority)


def will_close_queues() -> bool:
    """Return whether a pending finalizer closes a pool, a manager, or a queue that this process has written to."""
    finalizers = import_module("multiprocessing.util")._finalizer_registry.copy().values()
    callbacks = [getattr(finalizer, "_callback", None) for finalizer in finalizers]
    return any(getattr(callback, "__qualname__", "") in _CLOSING_FINALIZERS for callback in callbacks)


def _finalize(hook: Hook, if_postponed: Hook) -> None:
    is_first = not _postponed
    if is_first:
        if not _will_wait_for_threads():
            hook()
            return
        threading._shutdown = partial(_run_hooks_after, threading._shutdown)  # type: ignore[attr-defined]
    _postponed.append(hook)
    if_postponed()
    has_processes = not all(child.daemon for child in import_module("multiprocessing").active_children())
    if has_processes and is_first:
        _shut_down_executors()
        _unblock_threads()
        threading._shutdown()  # type: ignore[attr-defined]


def _shut_down_executors() -> None:
    """Run the first half of step 4, because a process pool's shutdown needs the queues that the finalizers close."""
    pending = threading._threading_atexits  # type: ignore[attr-defined]
    thread_pools = import_module("concurrent.futures.thread")
    while pending:
        shut_down = pending.pop()
        if getattr(shut_down, "func", None) is thread_pools._python_exit:
            waiter = threading.Thread(target=shut_down, daemon=True)
            waiter.start()
            waiter.join(THREAD_POOL_SECONDS_MAX)
        else:
            shut_down()


def _unblock_threads() -> None:
    """Run the remaining finalizers and terminate the daemon processes, since a thread may be waiting for either."""
    # Skip this if no thread is left to wait for, so that the exit hooks can still use multiprocessing's managers and
    # queues.
    if not _has_threads():
        return
    import_module("multiprocessing.util")._run_finalizers(0)
    for child in import_module("multiprocessing").active_children():
        if child.daemon:
            child.terminate()


def _will_wait_for_threads() -> bool:
    """Return whether step 4 is still to come, and has threads to wait for."""
    main = threading.main_thread()
    is_child = import_module("multiprocessing").parent_process() is not None
    is_before_shutdown = is_child and threading.current_thread() is main and main.is_alive()
    return is_before_shutdown and _has_threads()


def _has_threads() -> bool:
    return any(not thread.daemon and thread is not threading.main_thread() for thread in threading.enumerate())


def _run_hooks_after(wait_for_threads: Hook) -> None:
    try:
        wait_for_threads()
    finally:
        while _postponed:
            _postponed.pop(0)()
