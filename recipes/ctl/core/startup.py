"""Process startup: tunes the GC for imports, undoes Python's locale coercion, and acts as init when running as PID 1.

Every command loads this module, so it imports only modules that are already loaded.
"""

from __future__ import annotations

import gc
import os
import signal
import sys

SI_KERNEL = 0x80
"""The ``si_code`` of a signal from the terminal."""

YOUNG_OBJECTS = 50_000
"""GC threshold while a command is being imported: imports create many objects but no garbage."""

_GC_THRESHOLDS = gc.get_threshold()


def defer_gc() -> None:
    """Collect garbage rarely until :func:`resume_gc`."""
    gc.set_threshold(YOUNG_OBJECTS)


def resume_gc() -> None:
    """Undo :func:`defer_gc`, if it was called: a command may run for months."""
    if gc.get_threshold()[0] == YOUNG_OBJECTS:
        gc.freeze()
        gc.set_threshold(*_GC_THRESHOLDS)


def restore_locale() -> None:
    """Give ``LC_CTYPE`` its original value, for child processes. Python replaces the C locale there (PEP 538)."""
    if os.environ.get("LC_CTYPE") not in ("C.UTF-8", "C.utf8", "UTF-8"):
        return
    try:
        with open("/proc/self/environ", "rb", buffering=0) as file:
            original = [entry for entry in file.readall().split(b"\0") if entry.startswith(b"LC_CTYPE=")]
    except OSError:
        # Leave LC_CTYPE as it is. Without /proc, the user's original value cannot be distinguished from a value that
        # Python has set.
        return
    if original:
        os.environ["LC_CTYPE"] = os.fsdecode(original[0].partition(b"=")[2])
    else:
        del os.environ["LC_CTYPE"]


def fork_if_init() -> None:
    """As PID 1 of a container, return in a child; the parent forwards signals, reaps orphans and exits with the child.

    PID 1 inherits every orphan, and the kernel discards the signals for which it has no handler. A separate process
    solves both for all commands, and cannot take an exit status that ``subprocess`` is waiting for.
    """
    if sys.platform != "linux" or os.getpid() != 1:
        return
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if not (child := os.fork()):
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    while True:
        received = signal.sigwaitinfo(signal.valid_signals())
        if received.si_signo == signal.SIGCHLD:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == child:
                    status = os.waitstatus_to_exitcode(ended[1])
                    os._exit(status if status >= 0 else 128 - status)
        # Forward the signal, unless the child sent it or it came from the keyboard. The child is in the same process
        # group, so it has already received such signals.
        elif received.si_pid != child and (received.si_code != SI_KERNEL or received.si_signo == signal.SIGHUP):
            os.kill(child, received.si_signo)
